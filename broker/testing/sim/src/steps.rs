//! Represents the events and effects of steps in the trace and in its hash.

use corelog_base::io::disk::DiskDone;
use corelog_shard::effect::Effect;
use corelog_shard::event::Event;

/// Maps an event to a number. Two runs of the same seed produce the same numbers.
pub fn event_number(event: &Event) -> u64 {
    match event {
        Event::Start => 1,
        Event::Opened(accepted) | Event::KafkaOpened(accepted) => {
            2 + (u64::from(accepted.conn.index) << 8)
        }
        Event::Received { conn, piece } => {
            3 + (u64::from(conn.index) << 8) + (u64::from(piece.len) << 32)
        }
        Event::Sent { conn } => 4 + (u64::from(conn.index) << 8),
        Event::Progressed { conn } => 36 + (u64::from(conn.index) << 8),
        Event::PeerClosed { conn } => 37 + (u64::from(conn.index) << 8),
        Event::Closed { conn } => 5 + (u64::from(conn.index) << 8),
        Event::Disk { op, .. } => 6 + (op.0 << 8),
        Event::FromShard { from, .. } => 7 + (u64::from(from.0) << 8),
        Event::CoreSampled(_) => 17,
        Event::Verified { conn, .. } => 19 + (u64::from(conn.index) << 8),
        Event::Offloaded => 20,
        Event::AuditFlushed => 42,
        Event::Bucket { op, .. } => 35 + (op.0 << 8),
        Event::Turn => 8,
        Event::Woken => 9,
        Event::Stop => 10,
        Event::Dialed { dial, conn } => 11 + (dial.0 << 8) + (u64::from(conn.is_some()) << 63),
        Event::AddressesResolved { brokers } => 12 + ((brokers.len() as u64) << 8),
        Event::DirectoryLost { directory } => 18 + (u64::from(directory.0) << 8),
        Event::FoundingPermitted => 41,
        Event::JournalLost { directory } => 38 + (u64::from(directory.0) << 8),
        Event::DiskPaced { until, .. } => 39 + (until.0 << 8),
        Event::DirectoriesAged { age } => 13 + (u64::from(*age) << 8),
        Event::SpaceMeasured { .. }
        | Event::DriverCounted { .. }
        | Event::DiskQuotasMeasured { .. }
        | Event::SyncMeasured { .. }
        | Event::HealthReported { .. }
        | Event::HealthEvaluated { .. } => 15,
        Event::DialRefused { dial } => 14 + (dial.0 << 8),
    }
}

/// Maps an effect to a number.
pub fn effect_number(effect: &Effect) -> u64 {
    match effect {
        Effect::Receive { conn, .. } => 21 + (u64::from(conn.index) << 8),
        Effect::Pause { conn } | Effect::Prioritize { conn } => 22 + (u64::from(conn.index) << 8),
        Effect::Send { conn, pieces } => {
            23 + (u64::from(conn.index) << 8) + (u64::from(pieces.end - pieces.start) << 32)
        }
        Effect::Close { conn, .. } | Effect::ResetOnClose { conn } => {
            24 + (u64::from(conn.index) << 8)
        }
        Effect::Disk { op, .. } => 25 + (op.0 << 8),
        Effect::SendToShard { to, .. } => 26 + (u64::from(to.0) << 8),
        Effect::Verify { conn, .. } => 32 + (u64::from(conn.index) << 8),
        Effect::Audit(_) | Effect::FlushAudit => 33,
        Effect::Offload(_) => 34,
        Effect::Bucket(pending) => 36 + (pending.op.0 << 8),
        Effect::Turn => 27,
        Effect::Wake { at } => 28 + (at.0 << 8),
        Effect::Ready => 29,
        Effect::Stopped => 30,
        Effect::Dial { dial, shard, .. } => 31 + (dial.0 << 8) + (u64::from(shard.0) << 48),
    }
}

/// Describes an event without its long lists.
pub fn brief(event: &Event) -> String {
    match event {
        Event::Disk { op, done: DiskDone::Listed { files } } => {
            format!("Disk {op:?} {} files", files.len())
        }
        event => format!("{event:?}"),
    }
}
