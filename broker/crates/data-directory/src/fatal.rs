//! The reasons why a broker process exits, each with its own exit code, so that a supervisor or operator can
//! distinguish them without reading the log.

/// Why the process could not start or had to exit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FatalReason {
    /// A setting is unknown or wrong.
    Config = 64,
    /// `runtime.io` requires io_uring, which is disabled or missing.
    IoUring = 65,
    /// `runtime.io` requires io_uring, and the locked memory limit (`RLIMIT_MEMLOCK`) is too low.
    Memlock = 66,
    /// A data directory's file system does not support direct I/O.
    DirectIo = 67,
    /// The port is in use, or the process may not bind it.
    Listen = 68,
    /// Another process uses a data directory.
    DirectoryInUse = 69,
    /// A data directory belongs to another cluster, or to another set of directories.
    ForeignDirectory = 70,
    /// A data directory was written by a release that uses a different format.
    UnsupportedFormat = 71,
    /// A data directory's identity cannot be read.
    IdentityDamaged = 72,
    /// A data directory has too little free space.
    DiskFull = 73,
    /// There are fewer cores than shards.
    Cores = 74,
    /// A data directory cannot be created, read or written.
    Directory = 75,
    /// The runtime could not start its executors.
    Runtime = 76,
    /// A graceful shutdown did not finish in time.
    TimedOut = 77,
}

impl FatalReason {
    /// The exit code. Panics and command line errors use 1 and 2. The codes here start at 64, following the convention
    /// of `sysexits.h`.
    pub const fn exit_code(self) -> i32 {
        self as i32
    }
}
