//! Derives connection limits from the process's open file limit. Clients must not use up the descriptors that the log
//! needs: if no new segment can be created, all appends stop.

/// The kernel's descriptor table is grown in advance to hold at most this many descriptors. A table of this size uses
/// 1 MiB.
const RESERVED_DESCRIPTORS_MAX: u64 = 1 << 17;

/// Raises the soft open file limit to the hard limit, which needs no privilege. Returns the resulting limit.
fn raise_limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the struct is valid for the call that fills it.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) } != 0 {
        return 0;
    }
    let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
    // SAFETY: the struct is valid for the call that reads it.
    match unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raised) } {
        0 => raised.rlim_cur,
        _ => limit.rlim_cur,
    }
}

/// Grows the kernel's descriptor table before any client is served. Each doubling waits for an RCU grace period, which
/// would stall the accepting shard for about 20 ms. The table never shrinks.
fn reserve_descriptors(open_files_max: u64) {
    let highest = open_files_max.clamp(1, RESERVED_DESCRIPTORS_MAX) - 1;
    // If this fails, the table grows when it is needed.
    _ = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), highest as i32);
}

/// The per-shard limits that depend on the process's open file limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectionLimits {
    /// The most connections per shard. This is the configured number, capped so that a quarter of the descriptors are
    /// left for everything else.
    pub connections: u32,
    /// The most connections that may be waiting to send their preamble. All shards together may use an eighth of the
    /// descriptors for such connections.
    pub preambles: usize,
    /// The descriptors for the files of a shard's logs. All shards together use an eighth of the descriptors for those.
    pub log_files: usize,
    /// The limit of the whole process.
    pub open_files: u64,
}

impl ConnectionLimits {
    /// Raises the open file limit, and derives each shard's limits from it.
    pub fn new(configured: u32, shards: usize) -> Self {
        let open_files_max = raise_limit();
        reserve_descriptors(open_files_max);

        let limits = Self::from_open_files(configured, open_files_max, shards);
        if limits.connections < configured {
            tracing::warn!(
                connections_max = limits.connections,
                wanted = configured,
                open_files_max,
                "fewer connections per shard than configured: raise the open file limit"
            );
        }
        limits
    }

    /// Each limit is at least 1, so that a host with few descriptors is slow rather than unreachable.
    fn from_open_files(configured: u32, open_files_max: u64, shards: usize) -> Self {
        let shards = (shards as u64).max(1);
        let connections = (open_files_max - open_files_max / 4) / shards;
        let eighth = usize::try_from(open_files_max / 8 / shards).unwrap_or(usize::MAX).max(1);
        let connections =
            u32::try_from(connections).unwrap_or(u32::MAX).clamp(1, configured.max(1));
        Self { connections, preambles: eighth, log_files: eighth, open_files: open_files_max }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_a_quarter_of_the_descriptors_free() {
        let limits = ConnectionLimits::from_open_files;
        assert_eq!(limits(10_000, 1 << 20, 4).connections, 10_000);
        assert_eq!(limits(10_000, 20_000, 1).connections, 10_000);
        assert_eq!(limits(10_000, 20_000, 2).connections, 7_500);
        assert_eq!(limits(10_000, 1_024, 8).connections, 96);
        assert_eq!(limits(10_000, 0, 2).connections, 1);
        assert_eq!(limits(3, u64::MAX, 2).connections, 3);
        assert_eq!(limits(10_000, 1 << 20, 4).log_files, 1 << 15);
        assert_eq!(limits(10_000, 4_096, 8).preambles, 64);
        assert_eq!(limits(10_000, 0, 8).preambles, 1);
    }

    #[test]
    fn table_of_descriptors_has_room_for_all_connections_from_the_start() {
        let limits = ConnectionLimits::new(10_000, 1);
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let size = status.lines().find_map(|line| line.strip_prefix("FDSize:")).unwrap();
        assert!(size.trim().parse::<u32>().unwrap() >= limits.connections, "{size}");
    }

    #[test]
    fn soft_limit_is_raised_to_the_hard_limit() {
        let raised = raise_limit();
        assert!(raised > 0);
        assert_eq!(raise_limit(), raised);
    }
}
