//! The reasons why a broker process exits, each with its own exit code, so that a supervisor or operator can
//! distinguish them without reading the log.

/// Why the process could not start or had to exit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FatalReason {
    /// A setting is unknown or wrong.
    Config,
    /// `runtime.io` requires io_uring, which is disabled or missing.
    IoUring,
    /// `runtime.io` requires io_uring, and the locked memory limit (`RLIMIT_MEMLOCK`) is too low.
    Memlock,
    /// A data directory's file system does not support direct I/O.
    DirectIo,
    /// The port is in use, or the process may not bind it.
    Listen,
    /// Another process uses a data directory.
    DirectoryInUse,
    /// A data directory belongs to another cluster, or to another set of directories.
    ForeignDirectory,
    /// A data directory was written by a release that uses a different format.
    UnsupportedFormat,
    /// A data directory's identity cannot be read.
    IdentityDamaged,
    /// A data directory has too little free space.
    DiskFull,
    /// There are fewer cores than shards.
    Cores,
    /// A data directory cannot be created, read or written.
    Directory,
    /// The runtime could not start its executors.
    Runtime,
    /// A graceful shutdown did not finish in time.
    TimedOut,
}

impl FatalReason {
    /// The exit code. Panics and command line errors use 1 and 2. The codes here start at 64, following the convention
    /// of `sysexits.h`.
    pub const fn exit_code(self) -> i32 {
        match self {
            Self::Config => 64,
            Self::IoUring => 65,
            Self::Memlock => 66,
            Self::DirectIo => 67,
            Self::Listen => 68,
            Self::DirectoryInUse => 69,
            Self::ForeignDirectory => 70,
            Self::UnsupportedFormat => 71,
            Self::IdentityDamaged => 72,
            Self::DiskFull => 73,
            Self::Cores => 74,
            Self::Directory => 75,
            Self::Runtime => 76,
            Self::TimedOut => 77,
        }
    }
}
