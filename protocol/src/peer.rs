//! The handshake between two brokers in a cluster: fixed structs that identify the other broker.
//!
//! The dialing broker sends [`PeerHello`] as its first frame, and the other responds with [`PeerHelloReply`]. After
//! that, messages travel only from the dialing broker to the other. Each broker dials every other one, so there is one
//! connection per direction.

use crate::frame::{FrameHeader, FrameKind};
use crate::ids::{BrokerId, ClusterId, Incarnation, ShardId};
use crate::layout::{put, u16_at, u32_at, u64_at};
use crate::malformed::MalformedError;

/// The newest version of the broker-to-broker protocol that this crate supports. The version increases with each
/// release that changes an inter-broker message or a metadata command.
pub const PEER_VERSION: u16 = 6;

/// The oldest version that this crate supports. Release 0.4.0 uses this version.
pub const PEER_VERSION_MIN: u16 = 6;

/// The version to use on a link to a broker whose newest version is `other`. Returns `None` if the two must not run
/// together. A broker supports at most one version before its own, so an upgrade cannot skip a version.
pub fn common_peer_version(other: u16) -> Option<u16> {
    (PEER_VERSION_MIN..=PEER_VERSION + 1).contains(&other).then(|| other.min(PEER_VERSION))
}

/// Identity of a broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerIdentity {
    /// Cluster of the broker. Brokers of other clusters are rejected.
    pub cluster: ClusterId,
    /// The broker's id in the cluster. Never 0.
    pub broker: BrokerId,
    /// Incarnation of the broker's data directories.
    pub incarnation: Incarnation,
    /// Random number that identifies the process, chosen at startup.
    pub life: u64,
    /// The shard that opened or accepted the connection.
    pub shard: ShardId,
    /// Number of shards of the broker. At least 1.
    pub shards: u16,
    /// Age counter of the broker's data directories. The counter reveals when an old copy of the directories has been
    /// restored. The counter increases soon after each startup and regularly while the broker runs, but only once the
    /// other brokers know the previous value. 0 if not reported.
    pub age: u32,
    /// The metadata version at which this incarnation replaced an earlier one with the same broker id. A receiver whose
    /// metadata is older cannot know of the replacement yet, so the receiver trusts this value. 0 if this is the first
    /// incarnation with its broker id, or if the version is unknown.
    pub admitted_at: u64,
}

/// First frame from the dialing broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerHello {
    /// The newest protocol version that the sender supports. At least 1.
    pub version: u16,
    /// The dialing broker.
    pub from: PeerIdentity,
    /// Whether the dialing broker has data, or asks to replace another incarnation.
    pub claim: PeerClaim,
}

/// What the dialing broker claims about its data directories. Brokers before version 6 cannot parse a claim, so a
/// broker only declares itself empty after it has been rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PeerClaim {
    /// The broker makes no claim.
    #[default]
    None,
    /// The broker's data directories are empty, and it asks to copy the data that belongs to its broker id.
    Empty,
    /// Like `Empty`, but the operator also accepts the loss of any records that existed only in the former directories.
    EmptyAcceptingLoss,
    /// The broker has the metadata of a cluster whose version is 3 or later. The receiver must not start a new cluster.
    HasData,
}

impl PeerClaim {
    const ALL: [Self; 4] = [Self::None, Self::Empty, Self::EmptyAcceptingLoss, Self::HasData];
}

/// The dialed broker's reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerHelloReply {
    /// The version for this connection: the newest that both support.
    pub version: u16,
    /// The dialed broker.
    pub from: PeerIdentity,
    /// Whether the dialed broker's metadata contains the dialing broker.
    pub relation: PeerRelation,
}

/// How a broker sees another one, according to its own metadata.
///
/// Two separate groups of brokers can have the same cluster id: a broker that has run alone, and the brokers that were
/// set up to start a cluster with it. Such groups must not exchange metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PeerRelation {
    /// The metadata contains the other broker. Also sent when the relation is not reported.
    #[default]
    Known,
    /// This broker is starting a new cluster together with the other one.
    Founder,
    /// This broker has metadata, but that metadata does not contain the other broker.
    UnknownBroker,
    /// This broker has no metadata yet. It is joining a cluster, and any member may send it the metadata.
    Joining,
    /// This broker has no metadata yet. It would start a new cluster with the other one, or join an existing one.
    Undecided,
}

impl PeerRelation {
    const ALL: [Self; 5] =
        [Self::Known, Self::Founder, Self::UnknownBroker, Self::Joining, Self::Undecided];

    /// Whether two brokers can belong to one cluster, given how each sees the other. If both have metadata, the broker
    /// that is behind may not know the other yet. But at least one of them knows the other, because a joining broker
    /// receives the list of all members.
    pub fn agrees_with(self, other: Self) -> bool {
        !matches!(
            (self, other),
            (Self::UnknownBroker, Self::UnknownBroker | Self::Founder)
                | (Self::Founder, Self::UnknownBroker | Self::Joining)
                | (Self::Joining, Self::Founder)
        )
    }
}

/// Length of the control part of both messages, without `admitted_at`. That field is appended only if it is not 0. The
/// length is a multiple of 8 either way, so there is no padding.
pub const PEER_HELLO_BYTES: usize = 48;

/// Encodes the control part of either message. `choice` is the claim of a hello, or the relation of a reply.
fn encode(version: u16, from: &PeerIdentity, choice: u16) -> Vec<u8> {
    let mut bytes = [0; PEER_HELLO_BYTES];
    put(&mut bytes, 0, version.to_le_bytes());
    put(&mut bytes, 2, from.shard.0.to_le_bytes());
    put(&mut bytes, 4, from.shards.to_le_bytes());
    put(&mut bytes, 6, choice.to_le_bytes());
    put(&mut bytes, 8, from.broker.0.to_le_bytes());
    put(&mut bytes, 12, from.age.to_le_bytes());
    put(&mut bytes, 16, from.cluster.0.to_le_bytes());
    put(&mut bytes, 32, from.incarnation.0.to_le_bytes());
    put(&mut bytes, 40, from.life.to_le_bytes());

    let mut bytes = bytes.to_vec();
    if from.admitted_at > 0 {
        bytes.extend(from.admitted_at.to_le_bytes());
    }
    bytes
}

fn decode(control: &[u8]) -> Result<(u16, PeerIdentity, usize), MalformedError> {
    let wrong_length = MalformedError::new("peer hello: length of control");
    let Some((bytes, rest)) = control.split_first_chunk::<PEER_HELLO_BYTES>() else {
        return Err(wrong_length);
    };
    let admitted_at = match rest.try_into().map(u64::from_le_bytes) {
        Ok(admitted_at) if admitted_at > 0 => admitted_at,
        _ if rest.is_empty() => 0,
        _ => return Err(wrong_length),
    };

    let version = u16_at(bytes, 0);
    if version == 0 {
        return Err(MalformedError::new("peer hello: version 0"));
    }
    let from = PeerIdentity {
        cluster: ClusterId(u128::from(u64_at(bytes, 16)) | u128::from(u64_at(bytes, 24)) << 64),
        broker: BrokerId(u32_at(bytes, 8)),
        incarnation: Incarnation(u64_at(bytes, 32)),
        life: u64_at(bytes, 40),
        shard: ShardId(u16_at(bytes, 2)),
        shards: u16_at(bytes, 4),
        age: u32_at(bytes, 12),
        admitted_at,
    };
    if from.broker == BrokerId(0) {
        return Err(MalformedError::new("peer hello: broker 0"));
    }
    if from.shard.0 >= from.shards {
        return Err(MalformedError::new("peer hello: no such shard"));
    }
    Ok((version, from, usize::from(u16_at(bytes, 6))))
}

fn frame(kind: FrameKind, control: &[u8]) -> Vec<u8> {
    [&FrameHeader::new(kind, 0, control, 0).encode()[..], control].concat()
}

impl PeerHello {
    /// Returns the encoded control part.
    pub fn encode(&self) -> Vec<u8> {
        encode(self.version, &self.from, self.claim as u16)
    }

    /// Returns the encoded frame.
    pub fn encode_frame(&self) -> Vec<u8> {
        frame(FrameKind::PeerHello, &self.encode())
    }

    /// Reads a control part.
    ///
    /// # Errors
    /// If the control part has the wrong length, or contains version 0, broker 0, an unknown claim, or a shard number
    /// that does not exist on the sending broker.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let (version, from, claim) = decode(control)?;
        let claim =
            PeerClaim::ALL.get(claim).ok_or(MalformedError::new("peer hello: unknown claim"))?;
        Ok(Self { version, from, claim: *claim })
    }
}

impl PeerHelloReply {
    /// Returns the encoded control part.
    pub fn encode(&self) -> Vec<u8> {
        encode(self.version, &self.from, self.relation as u16)
    }

    /// Returns the encoded frame.
    pub fn encode_frame(&self) -> Vec<u8> {
        frame(FrameKind::PeerHelloReply, &self.encode())
    }

    /// Reads a control part.
    ///
    /// # Errors
    /// As [`PeerHello::decode`], and if the relation is unknown.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let (version, from, relation) = decode(control)?;
        let relation = PeerRelation::ALL
            .get(relation)
            .ok_or(MalformedError::new("peer hello: unknown relation"))?;
        Ok(Self { version, from, relation: *relation })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> PeerHello {
        let from = PeerIdentity {
            cluster: ClusterId(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10),
            broker: BrokerId(3),
            incarnation: Incarnation(0x2122_2324_2526_2728),
            life: 0x3132_3334_3536_3738,
            shard: ShardId(1),
            shards: 2,
            age: 0x4142_4344,
            admitted_at: 0,
        };
        PeerHello { version: PEER_VERSION, from, claim: PeerClaim::None }
    }

    #[test]
    fn peer_hello_and_reply_round_trip() {
        let hello = hello();
        assert_eq!(PeerHello::decode(&hello.encode()), Ok(hello));
        let frame = hello.encode_frame();
        let header = FrameHeader::decode(&frame, 4096).unwrap();
        assert_eq!((header.kind, header.frame_bytes()), (FrameKind::PeerHello, frame.len()));
        assert_eq!(header.control(&frame), Ok(&hello.encode()[..]));
        for relation in PeerRelation::ALL {
            let reply = PeerHelloReply { version: 2, from: hello.from, relation };
            assert_eq!(PeerHelloReply::decode(&reply.encode()), Ok(reply));
        }
    }

    #[test]
    fn only_a_later_incarnation_makes_the_hello_longer() {
        assert_eq!(hello().encode().len(), PEER_HELLO_BYTES);
        assert!(PeerHello::decode(&[hello().encode(), vec![0; 8]].concat()).is_err());

        for claim in PeerClaim::ALL {
            let later = PeerHello {
                from: PeerIdentity { admitted_at: 9, ..hello().from },
                claim,
                ..hello()
            };
            assert_eq!(PeerHello::decode(&later.encode()), Ok(later));
        }
    }

    #[test]
    fn invalid_peer_hello_is_rejected() {
        let good = hello().encode();
        for len in 0..good.len() {
            assert!(PeerHello::decode(&good[..len]).is_err());
        }
        assert!(PeerHello::decode(&[&good[..], &[0]].concat()).is_err());
        for (at, value, what) in [
            (0, 0, "version 0"),
            (2, 2, "a shard beyond its last"),
            (4, 0, "no shards"),
            (6, 4, "an unknown claim"),
            (8, 0, "broker 0"),
        ] {
            let mut bad = good.clone();
            bad[at] = value;
            assert!(PeerHello::decode(&bad).is_err(), "{what}");
        }
        let mut bad = good;
        bad[6] = PeerRelation::ALL.len() as u8;
        assert!(PeerHelloReply::decode(&bad).is_err());
    }

    #[test]
    fn both_brokers_detect_that_their_clusters_differ() {
        use PeerRelation::{Founder, Joining, Known, UnknownBroker};
        for one in PeerRelation::ALL {
            assert!(one.agrees_with(Known), "it is known, so it came later, or does not say");
            for other in PeerRelation::ALL {
                assert_eq!(one.agrees_with(other), other.agrees_with(one));
            }
        }
        assert!(Founder.agrees_with(Founder), "a first start");
        assert!(UnknownBroker.agrees_with(Joining) && Joining.agrees_with(Joining), "some join");
        for other in [UnknownBroker, Joining] {
            assert!(!Founder.agrees_with(other), "it was to begin a cluster, and does not");
        }
        assert!(!UnknownBroker.agrees_with(UnknownBroker), "two clusters");
    }
}
