//! Cluster-wide settings that an operator can change at runtime.

use corelog_base::codec::fields;
use corelog_base::limits::{
    COPY_BYTES_PER_SECOND_DEFAULT, COPY_BYTES_PER_SECOND_MIN, REPLICAS_MAX,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterSettings {
    /// The cluster version, which decides which formats the brokers write. It never decreases.
    ///
    /// A new cluster has version 1 until `Boot`. The outcomes of stored commands depend on that initial value.
    pub version: u16,
    /// The desired replication factor of each lane. If `None`, the brokers' configuration applies.
    pub replicas: Option<u8>,
    /// The rate at which a replica is copied to another broker or disk. The lane's new entries do not count toward this
    /// rate.
    pub copy_bytes_per_second: u64,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self { version: 1, replicas: None, copy_bytes_per_second: COPY_BYTES_PER_SECOND_DEFAULT }
    }
}

impl ClusterSettings {
    pub(crate) fn is_valid(&self) -> bool {
        self.version > 0
            && self.replicas.is_none_or(|count| count % 2 == 1 && count <= REPLICAS_MAX)
            && self.copy_bytes_per_second >= COPY_BYTES_PER_SECOND_MIN
    }
}

/// The achievable replication factor: at most `wanted` and at most the number of brokers, rounded down to an odd
/// number.
pub fn replicas_possible(wanted: usize, brokers: usize) -> usize {
    let count = wanted.min(brokers).clamp(1, usize::from(REPLICAS_MAX));
    count - usize::from(count.is_multiple_of(2))
}

fields!(ClusterSettings { version, replicas, copy_bytes_per_second } if ClusterSettings::is_valid);
