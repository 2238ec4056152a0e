//! The registration of one broker.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use corelog_base::codec::{DecodeError, Field, Reader, Writer, read_optional, write_optional};
use corelog_base::io::disk::DirectoryId;
pub use corelog_base::limits::BROKERS_MAX;
use corelog_base::limits::{CLUSTER_VERSION, SHARDS_MAX};
use corelog_protocol::ids::{BrokerId, Incarnation};
/// Maximum length of a rack name.
pub use corelog_protocol::message::RACK_BYTES_MAX;
use corelog_protocol::message::{DISKS_MAX, FailedPrecondition};
use corelog_protocol::pool::{Pool, ShardLayout};

use crate::access::CertificateNaming;
use crate::listeners::Listeners;
use crate::nodes::KafkaEndpoint;

/// Flag in the encoded cluster version, set if the record's options follow.
const WITH_OPTIONS: u16 = 1 << 15;
/// A second flag in the encoded cluster version, set if the options end with pools.
const WITH_POOLS: u16 = 1 << 14;

/// The address of a broker that has not registered yet, see [`BrokerRecord::awaited`].
pub const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The information that a broker supplied when it registered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerRecord {
    /// The broker's id, which is never 0.
    pub id: BrokerId,
    /// Identity of the broker's disks. It changes only after an admission, see `admission.rs`.
    pub incarnation: Incarnation,
    /// Random number generated each time the process starts.
    pub life: u64,
    /// Address for clients and other brokers.
    pub address: SocketAddr,
    /// Failure domain, up to `RACK_BYTES_MAX` bytes. Empty if not configured.
    pub rack: Box<str>,
    /// Where Kafka clients reach the broker. `None` if it has no Kafka listener.
    pub kafka: Option<KafkaEndpoint>,
    /// Number of shards, from 1 to `SHARDS_MAX`. It can change when the process restarts.
    pub shards: u16,
    /// The broker's data directories, sorted. There are 1 to `DISKS_MAX` of them. A replica may still be assigned to a
    /// directory that the broker has lost.
    pub directories: Arc<[DirectoryId]>,
    /// Generation of the broker's disks, used to detect a disk restored from an old copy. The broker increments the
    /// generation periodically, but only once the previous value is stored in the metadata.
    pub age: u32,
    /// The highest cluster version that the broker's program supports.
    pub cluster_version: u16,
    /// The broker's optional settings. They are empty when a new broker first registers.
    pub options: BrokerOptions,
}

/// Optional broker settings that the other brokers need to know.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BrokerOptions {
    /// The `host:port` from which the broker resolved its address. The other brokers re-resolve it, so that they can
    /// find a broker that moved while it was unable to register. `None` if the address is a literal.
    pub name: Option<Box<str>>,
    /// The broker's `tls.principal`, or `None` if the broker has no `tls.client_ca`.
    pub naming: Option<CertificateNaming>,
    /// Whether the broker has `tls.client_ca` without `tls.principal`. Set only in its configuration, because it
    /// registers the resulting `naming`: see [`crate::State::naming_of`].
    pub has_default_naming: bool,
    pub listeners: Listeners,
    /// The broker's pools, which occupy its last shards.
    pub pools: Vec<Pool>,
}

impl BrokerRecord {
    /// A broker with default settings, at its first start.
    #[doc(hidden)]
    pub fn for_test(id: BrokerId, shards: u16) -> Self {
        Self {
            id,
            incarnation: Incarnation(1),
            life: 1,
            address: ([127, 0, 0, 1], 7421).into(),
            rack: "".into(),
            kafka: None,
            shards,
            directories: [DirectoryId(0)].into(),
            age: 0,
            cluster_version: CLUSTER_VERSION,
            options: BrokerOptions::default(),
        }
    }

    /// Creates a placeholder record for a broker in a recovered cluster. The placeholder remains until the broker
    /// registers itself. The record has no address, so the other brokers can find that broker only through their
    /// configuration.
    pub fn awaited(
        id: BrokerId,
        incarnation: Incarnation,
        directories: Arc<[DirectoryId]>,
        cluster_version: u16,
    ) -> Self {
        Self {
            id,
            incarnation,
            life: 0,
            address: NO_ADDRESS,
            rack: "".into(),
            kafka: None,
            shards: 1,
            directories,
            age: 0,
            cluster_version,
            options: BrokerOptions::default(),
        }
    }

    pub fn layout(&self) -> ShardLayout<'_> {
        ShardLayout::new(self.shards, &self.options.pools)
    }

    /// Whether a broker that reports these values is running on an old copy of its disks. Such a copy lacks the
    /// promises that the broker has made since the copy was taken.
    pub fn is_disk_rollback(&self, life: u64, age: u32) -> bool {
        life != self.life && age < self.age
    }

    /// Checks that the broker's program supports this cluster version.
    pub(crate) fn check_supports(&self, version: u16) -> Result<(), FailedPrecondition> {
        match self.cluster_version >= version {
            true => Ok(()),
            false => Err(FailedPrecondition::BrokerTooOld {
                broker: self.id,
                version: self.cluster_version.into(),
            }),
        }
    }

    pub fn is_valid(&self) -> bool {
        self.id.0 > 0
            && self.rack.len() <= RACK_BYTES_MAX
            && (1..=SHARDS_MAX).contains(&self.shards)
            && (1..=DISKS_MAX).contains(&self.directories.len())
            && self.directories.is_sorted_by(|one, next| one < next)
            && (1..WITH_POOLS).contains(&self.cluster_version)
            && self.layout().check().is_ok()
            && self
                .kafka
                .iter()
                .chain(self.options.listeners.kafka.values())
                .all(|kafka| kafka.check(self.id, self.shards).is_ok())
    }
}

impl Field for BrokerRecord {
    fn write(&self, writer: &mut Writer) {
        writer.u32(self.id.0);
        writer.u64(self.incarnation.0);
        writer.u64(self.life);
        writer.address(self.address);
        writer.text(&self.rack);
        KafkaEndpoint::write(self.kafka.as_ref(), writer);
        writer.u16(self.shards);
        writer.put(&self.directories);
        writer.u32(self.age);
        if self.options == BrokerOptions::default() {
            return writer.u16(self.cluster_version);
        }
        let has_pools = !self.options.pools.is_empty();
        writer.u16(self.cluster_version | WITH_OPTIONS | if has_pools { WITH_POOLS } else { 0 });
        write_optional(writer, &self.options.name);
        write_optional(writer, &self.options.naming);
        writer.put(&self.options.listeners);
        if has_pools {
            writer.put(&self.options.pools);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut record = Self {
            id: BrokerId(reader.u32()?),
            incarnation: Incarnation(reader.u64()?),
            life: reader.u64()?,
            address: reader.address()?,
            rack: reader.text()?.into(),
            kafka: KafkaEndpoint::read(reader)?,
            shards: reader.u16()?,
            directories: reader.get()?,
            age: reader.u32()?,
            cluster_version: reader.u16()?,
            options: BrokerOptions::default(),
        };
        if record.cluster_version & WITH_OPTIONS != 0 {
            record.cluster_version -= WITH_OPTIONS;
            record.options = BrokerOptions {
                name: read_optional(reader)?,
                naming: read_optional(reader)?,
                has_default_naming: false,
                listeners: reader.get()?,
                pools: Vec::new(),
            };
            if record.cluster_version & WITH_POOLS != 0 {
                record.cluster_version -= WITH_POOLS;
                record.options.pools = reader.get_if(|pools: &Vec<_>| !pools.is_empty())?;
            }
            if record.options == BrokerOptions::default() {
                return Err(DecodeError);
            }
        }
        if record.is_valid() { Ok(record) } else { Err(DecodeError) }
    }
}
