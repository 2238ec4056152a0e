//! The broker's two I/O backends, and whether this host allows io_uring.

use std::{fmt, io};

use io_uring::{IoUring, Probe, opcode};

use crate::{Finding, HostFacts, Topic};

/// Minimum locked memory limit that glommio requires to create its rings, even with CAP_IPC_LOCK.
pub const MEMLOCK_BYTES_MIN: u64 = 512 << 10;

const MEMLOCK_CURE: &str = "set `ulimit -l unlimited`, `LimitMEMLOCK=infinity` in the service file, \
     or `--ulimit memlock=-1` for a container";

/// How a shard performs disk and socket I/O.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IoBackend {
    /// io_uring, the faster backend.
    IoUring,
    /// epoll, and a pool of threads for the disk.
    Threads,
}

impl IoBackend {
    /// Both backends.
    pub const ALL: [Self; 2] = [Self::IoUring, Self::Threads];

    /// The name in settings and reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::IoUring => "io_uring",
            Self::Threads => "threads",
        }
    }
}

impl fmt::Display for IoBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Creates a ring, and makes each of io_uring's three system calls.
///
/// # Errors
/// If the kernel or a seccomp filter refuses a call, the kernel lacks the operations of Linux 6.1, or locked memory is used up.
pub fn try_io_uring() -> io::Result<()> {
    let ring = IoUring::new(2)?;
    let mut operations = Probe::new();
    ring.submitter().register_probe(&mut operations)?;
    // Linux 6.1 is the oldest tested kernel. It added `SendMsgZc`, which only serves as a feature marker. A version check would miss backports.
    if !operations.is_supported(opcode::SendMsgZc::CODE) {
        return Err(io::Error::other("the kernel lacks the operations of Linux 6.1"));
    }
    ring.submit()?;

    // glommio panics if it cannot list the cores.
    std::fs::metadata("/sys/devices/system/cpu/online")?;

    // glommio panics if no locked memory is left for its first ring. Test for that by registering a buffer, which
    // counts against the same limit.
    let mut room = vec![0_u8; 128 << 10];
    let buffer = libc::iovec { iov_base: room.as_mut_ptr().cast(), iov_len: room.len() };
    // SAFETY: no operation uses the buffer, and it is unregistered before it is freed.
    unsafe { ring.submitter().register_buffers(&[buffer]) }?;
    ring.submitter().unregister_buffers()
}

/// Checks that this process can use io_uring.
///
/// # Errors
/// The returned problem gives the cause and the fix.
pub fn check_io_uring() -> Result<(), Finding> {
    try_io_uring().map_err(|error| Finding::of_io_uring_error(&error))?;

    let memlock_bytes = HostFacts::gather().memlock_bytes;
    if memlock_bytes < MEMLOCK_BYTES_MIN {
        return Err(Topic::Memlock.advice(format!(
            "Only {} KiB of memory may be locked, and io_uring needs at least {} KiB: {MEMLOCK_CURE}.",
            memlock_bytes >> 10,
            MEMLOCK_BYTES_MIN >> 10
        )));
    }
    Ok(())
}

/// Returns the fix for an error from [`try_io_uring`], if the host allows io_uring but lacks a resource that io_uring
/// needs.
pub fn cure_of_shortage(error: &io::Error) -> Option<&'static str> {
    match error.raw_os_error()? {
        libc::ENOMEM => Some(MEMLOCK_CURE),
        libc::EMFILE | libc::ENFILE => Some("raise the open file limit"),
        libc::EAGAIN => Some("raise the thread limit"),
        libc::ENOENT => Some("check that /sys is mounted"),
        _ => None,
    }
}

impl Finding {
    /// Explains an error from creating a ring.
    pub fn of_io_uring_error(error: &io::Error) -> Self {
        let cure = cure_of_shortage(error).unwrap_or(
            "give a container Corelog's profile, with `--security-opt seccomp=broker/deploy/seccomp.json`; \
             elsewhere `corelog-tune inspect` names the cause: Linux before 6.1, `kernel.io_uring_disabled`, \
             or a seccomp filter",
        );
        if error.raw_os_error() == Some(libc::ENOMEM) {
            let sentence =
                format!("This user has too little locked memory left for io_uring: {cure}.");
            return Topic::Memlock.advice(sentence);
        }
        Topic::IoUring.advice(format!("io_uring is not available ({error}): {cure}."))
    }
}
