//! The replication status of the cluster: which brokers are reachable, how far each lane's replicas have progressed,
//! and how much load each lane puts on its leader.
//!
//! Only the controller leader has this information. It sends the status to any broker that asks. The status is a
//! point-in-time view for display and planning, and no invariant depends on it.
//!
//! ```text
//! crc32c u32 (of all that follows) | format u8 = 2 | tag u8 | 0 u16 | token u64 | fields
//! tag 1 request
//! tag 3 reply: count u32, count x broker u32 | count u32, count x progress | count u32, count x load | disk usage, see `usage.rs`
//!              | if known, healing: state u8, replicas lost u32, wait ms u64
//! tag 4 query for the applied version, tag 5 its report: version u64          see `AppliedMessage`; the token is 0
//! progress: lane u32, epoch u64, end u64, count u32, count x (broker u32, durable u64, is it caught up u8)
//! load: lane u32, epoch u64; per second: bytes received u64, records received u64, bytes served u64, requests u64
//! ```

use corelog_base::codec::{self, DecodeError, Reader, Writer, variants};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::HealingStatus;
use corelog_replica::{LaneLoad, LaneProgress, Rates};

use crate::usage::Usage;

const FORMAT: u8 = 2;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicationStatus {
    /// Brokers that have been heard from recently.
    pub reachable: Vec<BrokerId>,
    /// Progress of each lane whose leader has reported recently, sorted by lane.
    pub lanes: Vec<LaneProgress>,
    /// The measured loads of the lanes in `lanes`, sorted by lane. Lanes without a measurement are omitted.
    pub loads: Vec<LaneLoad>,
    pub usage: Usage,
    /// The status of self-healing. `None` until a new cluster has its first lanes.
    pub healing: Option<HealingStatus>,
}

impl ReplicationStatus {
    pub fn lane(&self, id: LaneId) -> Option<&LaneProgress> {
        let at = self.lanes.binary_search_by_key(&id, |progress| progress.lane).ok()?;
        self.lanes.get(at)
    }

    /// The load that a lane puts on its leader.
    pub fn rates(&self, id: LaneId) -> Option<Rates> {
        let at = self.loads.binary_search_by_key(&id, |load| load.lane).ok()?;
        self.loads.get(at).map(|load| load.rates)
    }

    pub fn encode(&self, token: u64) -> Vec<u8> {
        let mut writer = Writer::new(FORMAT, 3);
        writer.u64(token);
        writer.put(&self.reachable);
        writer.put(&self.lanes);
        writer.put(&self.loads);
        writer.put(&self.usage);
        writer.items(self.healing.as_slice());
        writer.finish()
    }

    /// Returns the request's token and the status.
    ///
    /// # Errors
    /// If `encode` could not have produced the bytes.
    pub fn decode(bytes: &[u8]) -> Result<(u64, Self), DecodeError> {
        let (tag, mut reader) = Reader::new(bytes, FORMAT)?;
        if tag != 3 {
            return Err(DecodeError);
        }
        let token = reader.u64()?;
        let (reachable, lanes) = reader.get()?;
        let (loads, usage) = reader.get()?;
        let healing = if reader.is_at_end() { None } else { Some(reader.get()?) };
        reader.finish()?;
        let status = Self { reachable, lanes, loads, usage, healing };
        let are_sorted = status.lanes.is_sorted_by(|one, next| one.lane < next.lane)
            && status.loads.is_sorted_by(|one, next| one.lane < next.lane);
        if are_sorted { Ok((token, status)) } else { Err(DecodeError) }
    }
}

pub fn encode_request(token: u64) -> Vec<u8> {
    let mut writer = Writer::new(FORMAT, 1);
    writer.u64(token);
    writer.finish()
}

/// Returns the token of a request.
///
/// # Errors
/// If `encode_request` could not have produced the bytes.
pub fn decode_request(bytes: &[u8]) -> Result<u64, DecodeError> {
    let (tag, mut reader) = Reader::new(bytes, FORMAT)?;
    let token = reader.u64()?;
    reader.finish()?;
    if tag == 1 { Ok(token) } else { Err(DecodeError) }
}

/// A query or report about which metadata version a broker has applied on all of its shards. Every broker responds to
/// the query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppliedMessage {
    Query,
    Report { version: u64 },
}

variants!(AppliedMessage {
    4 => Query,
    5 => Report { version },
});

impl AppliedMessage {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, &0u64, self)
    }

    /// # Errors
    /// If `encode` could not have produced the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        match codec::decode(FORMAT, bytes)? {
            (0u64, message) => Ok(message),
            _ => Err(DecodeError),
        }
    }
}

#[cfg(test)]
mod tests {
    use corelog_protocol::ids::{Epoch, Lsn};
    use corelog_replica::{DiskUsage, FollowerProgress};

    use super::*;

    #[test]
    fn status_and_request_round_trip_and_corrupt_ones_are_refused() {
        let follower = |broker, durable| FollowerProgress {
            broker: BrokerId(broker),
            durable: Lsn(durable),
            is_caught_up: broker == 2,
        };
        let lane = |id| LaneProgress {
            lane: LaneId(id),
            epoch: Epoch(3),
            end: Lsn(90),
            followers: vec![follower(2, 90), follower(3, 40)],
        };
        let rates = Rates { bytes_in: 5, records_in: 6, bytes_out: 1 << 40, requests: 7 };
        let load = |id| LaneLoad { lane: LaneId(id), epoch: Epoch(3), rates };
        let mut status = ReplicationStatus {
            reachable: vec![BrokerId(1), BrokerId(3)],
            lanes: vec![lane(1), lane(4)],
            loads: vec![load(4), load(5)],
            usage: Usage::default(),
            healing: Some(HealingStatus { replicas_lost: 3, ..HealingStatus::default() }),
        };
        let directory = corelog_base::io::disk::DirectoryId(1);
        status.usage.on_disks(BrokerId(1), vec![DiskUsage { directory, free_bytes: Some(0) }]);
        let bytes = status.encode(7);
        assert_eq!(ReplicationStatus::decode(&bytes), Ok((7, status.clone())));
        assert_eq!(decode_request(&encode_request(9)), Ok(9));
        corelog_testkit::assert_rejects_damage(&bytes, ReplicationStatus::decode);
        corelog_testkit::assert_rejects_damage(&bytes, decode_request);
        assert_eq!((status.lane(LaneId(4)), status.lane(LaneId(2))), (Some(&lane(4)), None));
        assert_eq!((status.rates(LaneId(4)), status.rates(LaneId(1))), (Some(rates), None));
        status.lanes.reverse();
        assert_eq!(ReplicationStatus::decode(&status.encode(7)), Err(DecodeError));
        status.lanes.reverse();
        status.loads.reverse();
        assert_eq!(ReplicationStatus::decode(&status.encode(7)), Err(DecodeError));
    }
}
