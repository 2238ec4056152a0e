//! Encodings of types from the protocol and the standard library. Rust's orphan rule requires these encodings to be in
//! the crate that defines [`Field`].

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use corelog_protocol::ErrorCode;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{ClusterId, Offset, ProducerId};
use corelog_protocol::message::{
    AbortedRange, Assigner, Cleanup, CleanupChanges, CleanupPolicy, HealingState, HealingStatus,
    LeaseEnd, Operation, QueueSettings, SlowOutcome, SlowRequest, Subscription, TopicChanges,
};
use corelog_protocol::pool::{LanePurpose, Pool, PoolName};

use super::{DecodeError, Field, Reader, Writer, fields, numbered, values, variants};
use crate::io::disk::DirectoryId;
use crate::io::time::Wall;

/// No log has a higher offset than this.
pub const OFFSET_MAX: u64 = 1 << 62;

fields!(Cleanup { policy, lag_ms_min, lag_ms_max, tombstone_ms });
fields!(TopicChanges {
    partitions(read_optional, write_optional),
    retention_ms(read_optional, write_optional),
    retention_bytes(read_optional, write_optional),
    cleanup,
    force
});
fields!(CleanupChanges {
    policy(read_optional, write_optional),
    lag_ms_min(read_optional, write_optional),
    lag_ms_max(read_optional, write_optional),
    tombstone_ms(read_optional, write_optional)
});
fields!(QueueSettings {
    lease_ms, deliveries_max, leases_max, backoff_ms, backoff_ms_max, delay_ms, order_by_key,
    dead_letter_topic, window_bytes
} if |settings| settings.check().is_ok());
variants!(Operation {
    5 => Transfer { lane, to },
    6 => Drain { broker },
    7 => Undrain { broker },
    8 => Replace { lane, replicas },
    9 => Remove { broker },
    10 => AddLanes { up_to, broker },
    30 => SetReplicas { count },
    31 => MoveReplica { lane, broker, disk },
    32 => Erase { lanes },
    33 => SetCopyRate { bytes_per_second },
    34 => Upgrade { version },
    60 => PauseHealing { is_paused },
});
fields!(Pool { name, shards, lanes, disk(read_optional, write_optional) });
fields!(HealingStatus { state, replicas_lost, wait_ms });
fields!(AbortedRange { producer, first(read_offset), last(read_offset) });
fields!(Subscription { pattern, topics });
variants!(LanePurpose {
    0 => Ordinary,
    1 => MadeFor(pool),
    2 => GivenTo(pool),
});

numbered!(Assigner, CleanupPolicy, HealingState, LeaseEnd, SlowOutcome);
values! {
    ProducerId: |writer, id| writer.u64(id.0), |reader| reader.get_if(|id: &u64| *id <= Self::MAX.0).map(Self);
    TransactionOutcome: |writer, outcome| writer.u8(*outcome as u8), |reader| {
        Ok(if reader.get()? { Self::Commit } else { Self::Abort })
    };
    ClusterId: |writer, id| writer.items(&[(id.0 >> 64) as u64, id.0 as u64]),
        |reader| Ok(Self(u128::from(reader.u64()?) << 64 | u128::from(reader.u64()?)));
    PoolName: |writer, name| writer.text(name.as_str()), |reader| reader.text()?.parse().or(Err(DecodeError));
    DirectoryId: |writer, id| writer.u16(id.0), |reader| reader.u16().map(Self);
    ErrorCode: |writer, code| writer.u16(code.to_wire()), |reader| Self::from_wire(reader.u16()?).ok_or(DecodeError);
    String: |writer, text| writer.text(text), |reader| reader.text().map(Self::from);
    Wall: |writer, time| writer.u64(time.0.cast_unsigned()), |reader| Ok(Self(reader.u64()?.cast_signed()));
    IpAddr: |writer, address| writer.address(SocketAddr::new(*address, 0)), |reader| {
        // Reject an address that contains anything besides the IP, so that each value has only one encoding.
        let stored = reader.address()?;
        (stored == SocketAddr::new(stored.ip(), 0)).then_some(stored.ip()).ok_or(DecodeError)
    };
    Range<Offset>: |writer, range| writer.items(&[range.start, range.end]), |reader| {
        Some(read_offset(reader)?..read_offset(reader)?).filter(|range| !range.is_empty()).ok_or(DecodeError)
    };
}

/// A small set, such as the replicas of a lane. It is encoded as a u8 count followed by the elements. Callers validate
/// the set, because in some fields an empty set stands for `None`.
impl<T: Field> Field for Arc<[T]> {
    fn write(&self, writer: &mut Writer) {
        writer.u8(u8::try_from(self.len()).expect("a set is small"));
        writer.items(self);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        (0..reader.u8()?).map(|_| reader.get()).collect()
    }
}

/// Writes a presence flag, followed by the value if there is one. The value may be 0.
pub fn write_optional<T: Field>(writer: &mut Writer, value: &Option<T>) {
    writer.put(&value.is_some());
    writer.items(value.as_slice());
}

/// Reads a value written by [`write_optional`].
pub fn read_optional<T: Field>(reader: &mut Reader<'_>) -> Result<Option<T>, DecodeError> {
    reader.get::<bool>()?.then(|| reader.get()).transpose()
}

/// Writes a value without a presence flag, for a row of `variants!` whose tag already says that there is one.
pub fn write_some<T: Field>(writer: &mut Writer, value: &Option<T>) {
    writer.items(value.as_slice());
}

/// Reads a value written by [`write_some`].
pub fn read_some<T: Field>(reader: &mut Reader<'_>) -> Result<Option<T>, DecodeError> {
    reader.get().map(Some)
}

/// Reads an offset of at most [`OFFSET_MAX`].
pub fn read_offset(reader: &mut Reader<'_>) -> Result<Offset, DecodeError> {
    reader.get_if(|offset: &Offset| offset.0 <= OFFSET_MAX)
}

fields!(SlowRequest {
    age_ms,
    shard,
    topic,
    partition,
    bytes,
    outcome,
    total_us,
    stages_us,
    coincided_us
});
