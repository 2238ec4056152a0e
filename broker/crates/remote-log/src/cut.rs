//! The messages that the controller uses to take a cut of every lane for a restore point.
//!
//! The controller begins a step once every lane has finished the previous one:
//!
//! | step | the lane's leader |
//! | --- | --- |
//! | `Prepare` | uploads until little is left |
//! | `Hold` | notes the ends of its transaction journals, and briefly holds back appends to all journals |
//! | `Take` | takes a checkpoint at the end of its log, which is the cut |
//! | `Store` | checks that the journals have not changed, uploads up to the cut, and commits the root |
//!
//! These steps guarantee that no transaction coordinator made a decision between the first lane's cut and the last. For
//! transactions, a restore is therefore no different from a power loss in which some messages were lost. Safety comes
//! only from the check in `Store`. Holding back appends only makes the check pass more often.
//!
//! The journals of groups and queues must not grow between a lane's `Hold` and its `Take`, or the lane abandons the
//! attempt. Every commit of an offset and every accepted job in a cut is then older than all cuts. The same is true of
//! any output that was acknowledged before it, so a restored pipeline may repeat records, but never skips them.
//!
//! A leader must do all steps without losing leadership in between. If it can commit the root, that proves that no
//! other leader has changed a journal in the meantime. Any message may be lost or duplicated.
//! `broker/testing/model/README.md` has the model.
//!
//! The controller also uses these messages to ask the lanes for their current roots.

use corelog_base::codec::{self, DecodeError, fields, read_optional, variants, write_optional};
use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_protocol::ids::{BrokerId, LaneId};

use crate::point::LanePoint;
use crate::{LaneFolder, ObjectRef, claim, names};

const FORMAT: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CutStep {
    Prepare,
    Hold,
    Take,
    Store,
}

/// Identifies the attempt and the lane that a message is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CutAddress {
    /// The broker that takes the restore point and receives the replies.
    pub controller: BrokerId,
    /// A random number that identifies the attempt.
    pub attempt: u64,
    pub generation: u64,
    pub lane: LaneId,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CutMessage {
    /// Asks the lane to run this step. A lane that has not finished the step does not reply, and is asked again.
    Do(CutStep),
    /// The reply to every step but the last.
    Done(CutStep),
    Stored(LanePoint),
    /// The attempt has failed in this lane.
    Void,
    /// Asks the lane for its current root. This request is not part of a cut, so the attempt number serves only to
    /// match the reply to the request.
    AskRoot,
    Root(RootReport),
}

/// A lane leader's reply to [`CutMessage::AskRoot`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RootReport {
    /// The lane's folder and its current root. `None` until the first upload.
    pub root: Option<(LaneFolder, ObjectRef)>,
    pub alarm: Option<Alarm>,
    /// The last repair round that this leader has completed, or 0 if none.
    pub repaired: u64,
}

/// An object that a lane has repeatedly found missing or damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Alarm {
    Claim,
    Object { nonce: u64 },
}

impl Alarm {
    pub fn of(error: &BucketError) -> Option<Self> {
        if error.kind == BucketErrorKind::Unavailable {
            return None;
        }
        match error.name.rsplit_once('/')? {
            (claim::FOLDER, _) => Some(Self::Claim),
            (_, name) => names::parse(name).map(|(id, _)| Self::Object { nonce: id.nonce }),
        }
    }
}

fields!(CutAddress { controller, attempt, generation, lane });
variants!(CutStep {
    0 => Prepare,
    1 => Hold,
    2 => Take,
    3 => Store,
});
variants!(CutMessage {
    1 => Do(step),
    2 => Done(step),
    3 => Stored(lane),
    4 => Void,
    5 => AskRoot,
    6 => Root(report),
});
fields!(RootReport { root(read_optional, write_optional), alarm(read_optional, write_optional), repaired });
variants!(Alarm {
    0 => Claim,
    1 => Object { nonce },
});

impl CutStep {
    pub fn next(self) -> Option<Self> {
        match self {
            Self::Prepare => Some(Self::Hold),
            Self::Hold => Some(Self::Take),
            Self::Take => Some(Self::Store),
            Self::Store => None,
        }
    }
}

impl CutMessage {
    /// Whether the message goes from the controller to a lane.
    pub fn is_request(&self) -> bool {
        matches!(self, Self::Do(_) | Self::AskRoot)
    }

    pub fn encode(&self, address: &CutAddress) -> Vec<u8> {
        codec::encode(FORMAT, address, self)
    }

    /// # Errors
    /// If the bytes cannot have been produced by `encode`.
    pub fn decode(bytes: &[u8]) -> Result<(CutAddress, Self), DecodeError> {
        codec::decode(FORMAT, bytes)
    }
}
