//! The registration of one broker.

use std::net::SocketAddr;

use corelog_base::codec::{DecodeError, Field, Reader, Writer};
pub use corelog_base::limits::BROKERS_MAX;
use corelog_base::limits::SHARDS_MAX;
use corelog_protocol::ids::{BrokerId, Incarnation};
/// Upper limit of a rack name.
pub use corelog_protocol::message::RACK_BYTES_MAX;

use crate::nodes::KafkaEndpoint;

/// A broker as it registered itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerRecord {
    /// Never 0, and never reused after a broker was removed.
    pub id: BrokerId,
    /// Identity of its disks. Fixed for this id: a broker with a wiped disk needs a new id.
    pub incarnation: Incarnation,
    /// Random number drawn at each start of the process.
    pub life: u64,
    /// Address for clients and other brokers.
    pub address: SocketAddr,
    /// Failure domain, up to `RACK_BYTES_MAX` bytes. Empty: not configured.
    pub rack: Box<str>,
    /// Where Kafka's clients reach it. `None`: it does not listen for them.
    pub kafka: Option<KafkaEndpoint>,
    /// 1 to `SHARDS_MAX`. Can change when the process restarts.
    pub shards: u16,
    /// 1 to `DIRECTORIES_MAX`, fixed at the first registration: replicas were placed on that many.
    pub directories: u16,
    /// Generation of its disks, to detect a disk restored from an old copy. The broker increases it by one from time
    /// to time, only after the metadata has the previous value. 0: registered by an older version.
    pub age: u32,
}

/// The highest bit of the encoded field tells whether an `age` follows.
pub const DIRECTORIES_MAX: u16 = HAS_AGE - 1;
const HAS_AGE: u16 = 1 << 15;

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
            directories: 1,
            age: 0,
        }
    }

    /// True if a broker that reports these values runs on an old copy of its disks: promises that it made since are
    /// missing there.
    pub fn is_disk_rollback(&self, life: u64, age: u32) -> bool {
        life != self.life && age < self.age
    }

    pub fn is_valid(&self) -> bool {
        self.id.0 > 0
            && self.rack.len() <= RACK_BYTES_MAX
            && (1..=SHARDS_MAX).contains(&self.shards)
            && (1..=DIRECTORIES_MAX).contains(&self.directories)
            && self.kafka.as_ref().is_none_or(|kafka| kafka.check(self.id, self.shards).is_ok())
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
        match self.age {
            0 => writer.u16(self.directories),
            age => {
                writer.u16(self.directories | HAS_AGE);
                writer.u32(age);
            }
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
            directories: reader.u16()?,
            age: 0,
        };
        if record.directories & HAS_AGE != 0 {
            record.directories &= DIRECTORIES_MAX;
            record.age = Some(reader.u32()?).filter(|age| *age > 0).ok_or(DecodeError)?;
        }
        if record.is_valid() { Ok(record) } else { Err(DecodeError) }
    }
}
