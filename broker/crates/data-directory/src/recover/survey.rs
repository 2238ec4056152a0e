//! A survey summarizes the data that one surviving broker holds. The survey is small, so it can be copied between hosts
//! instead of the data.

use std::path::Path;
use std::{fs, io};

use corelog_base::codec::{self, DecodeError, Reader, Writer, fields};
use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Wall;
use corelog_controller::State;
use corelog_protocol::ids::{BrokerId, ClusterId, Incarnation, LaneId, PartitionId, Position};

use super::write_durably;
use crate::StartError;

const FORMAT: u8 = 3;

/// One survivor's metadata, together with the positions at which its logs end.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Survey {
    /// A random number. The new cluster's id is the sum of all nonces, so hosts agree on the id only if they have the
    /// same surveys.
    pub(super) nonce: ClusterId,
    /// The old cluster's id, and the survivor's broker number in that cluster.
    pub(super) cluster: ClusterId,
    pub(super) number: BrokerId,
    pub(super) incarnation: Incarnation,
    /// The survivor's directory numbers. The list is sorted and never empty.
    pub(super) directories: Vec<DirectoryId>,
    pub(super) metadata_directory: DirectoryId,
    pub(super) metadata: State,
    /// An upper bound on the partition ids in the survivor's lanes.
    pub(super) partition_end: PartitionId,
    /// When the survivor last appended to any lane.
    pub(super) append_time: Wall,
    pub(super) lanes: Vec<LaneCopy>,
    /// The partitions in those lanes. A partition that is being moved has a copy in two lanes.
    pub(super) partitions: Vec<PartitionCopy>,
}

/// A survivor's files for one lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LaneCopy {
    pub lane: LaneId,
    pub directory: DirectoryId,
    /// The end of the log. The files of a former replica are not read, and count as the shortest log.
    pub position: Position,
    /// False if the replica was still being copied, or had been moved away.
    pub is_complete: bool,
    pub is_damaged: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PartitionCopy {
    pub partition: PartitionId,
    pub lane: LaneId,
    /// The number of offsets that the partition and the state of its queues have used in this lane.
    pub length: u64,
}

fields!(PartitionCopy { partition, lane, length });
fields!(LaneCopy { lane, directory, position, is_complete, is_damaged });
fields!(Survey {
    nonce,
    cluster,
    number,
    incarnation,
    directories,
    metadata_directory,
    metadata(read_image, write_image),
    partition_end,
    append_time,
    lanes,
    partitions
});

impl Survey {
    /// Reads a file written by [`Survivors::write_surveys`](super::Survivors::write_surveys).
    ///
    /// # Errors
    /// If the file cannot be read or is not a survey.
    pub fn read(path: &Path) -> Result<Self, StartError> {
        let failed = |error| StartError::directory(path, "read the survey", error);
        let bytes = fs::read(path).map_err(failed)?;
        codec::decode_value(FORMAT, &bytes).map_err(|_| failed(io::ErrorKind::InvalidData.into()))
    }

    /// Writes a file that only this user can read, because the metadata contains password verifiers.
    pub(super) fn write(&self, path: &Path) -> Result<(), StartError> {
        write_durably(path, &self.encode())
            .map_err(|error| StartError::directory(path, "write the survey", error))
    }

    /// True if both surveys describe the same files.
    pub(super) fn has_same_findings(&self, other: &Self) -> bool {
        Self { nonce: other.nonce, ..self.clone() }.encode() == other.encode()
    }

    pub(super) fn copy_of(&self, lane: LaneId) -> Option<&LaneCopy> {
        self.lanes.iter().find(|copy| copy.lane == lane)
    }

    fn encode(&self) -> Vec<u8> {
        codec::encode_value(FORMAT, self)
    }
}

fn read_image(reader: &mut Reader<'_>) -> Result<State, DecodeError> {
    State::from_image(reader.bytes()?).map_err(|_| DecodeError)
}

fn write_image(writer: &mut Writer, metadata: &State) {
    writer.bytes(&metadata.image());
}
