//! Malformed frames, drawn from a seed. After some defects the broker cannot find the next frame, and must close the
//! connection. For all other defects it sends an error, and reads the next frame.

use corelog_protocol::Durability;
use corelog_protocol::batch::BATCH_HEADER_BYTES;
use corelog_protocol::checksum::{crc32c, seal_body};
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{Encoder, Fetch, FetchPartition, TopicDescribe};
use corelog_protocol::random::Random;
use corelog_rig::load::wire;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Defect {
    HeaderBit,
    Length,
    Garbage,
    ControlBit,
    Half,
    Control,
    Kind,
    BatchBit,
    Batch,
    Answer,
    UnknownTarget,
}

impl Defect {
    /// All defects with descriptions. Defects that break the stream come first.
    pub const ALL: [(Self, &str); 11] = [
        (Self::HeaderBit, "a valid frame with a flipped bit in its header"),
        (Self::Length, "a length above the cap, up to 4 GiB"),
        (Self::Garbage, "random bytes, HTTP, TLS"),
        (Self::ControlBit, "a valid frame with a flipped bit in its control part"),
        (Self::Half, "half a frame, and the connection ends"),
        (Self::Control, "a control part of random bytes with valid checksums"),
        (Self::Kind, "a kind, version or flag that does not exist"),
        (Self::BatchBit, "a batch with a flipped bit"),
        (Self::Batch, "an inconsistent batch with a valid checksum"),
        (Self::Answer, "a reply instead of a request"),
        (Self::UnknownTarget, "a valid request for a topic or partition that does not exist"),
    ];

    /// Whether the broker cannot read the frames that follow this defect.
    pub fn ends_the_stream(self) -> bool {
        (self as u8) <= Self::Half as u8
    }

    /// Whether the defect counts against the connection, which is closed on the tenth such defect.
    pub fn is_counted(self) -> bool {
        matches!(self, Self::Control | Self::Answer)
    }
}

pub struct Generator {
    random: Random,
    batch: Vec<u8>,
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self { random: Random::new(seed), batch: wire::batch(3, 60) }
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    /// Returns the next frame. With `may_stay`, its defect does not break the stream.
    pub fn next(&mut self, may_stay: bool) -> (Defect, Vec<u8>) {
        let (ending, staying) = Defect::ALL.split_at(5);
        let defects = if may_stay { staying } else { ending };
        let (defect, _) = defects[self.below(defects.len() as u64) as usize];
        (defect, self.make(defect))
    }

    fn make(&mut self, defect: Defect) -> Vec<u8> {
        match defect {
            Defect::HeaderBit => {
                let mut frame = self.valid();
                self.flip(&mut frame[..FRAME_HEADER_BYTES]);
                frame
            }
            Defect::Length => {
                let lengths = [(1 << 20) + 1, i32::MAX as u32, u32::MAX];
                let length = lengths[self.below(3) as usize];
                let at = 8 + 4 * self.below(2) as usize;
                forged(self.valid(), |header| {
                    header[at..at + 4].copy_from_slice(&length.to_le_bytes());
                })
            }
            Defect::Garbage => match self.below(8) {
                0 => b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n".to_vec(),
                1 => [&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3][..], &[7; 60]].concat(),
                _ => self.noise(32, 300),
            },
            Defect::ControlBit => {
                let mut frame = self.valid();
                // Each control part has at least eight bytes.
                self.flip(&mut frame[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + 8]);
                frame
            }
            Defect::Half => {
                let mut frame = self.valid();
                let part = 1 + self.below(frame.len() as u64 - 1) as usize;
                frame.truncate(part);
                frame
            }
            Defect::Control => {
                let kinds = [FrameKind::Fetch, FrameKind::Offsets, FrameKind::TopicCreate];
                let kind = kinds[self.below(3) as usize];
                let mut control = self.noise(8, 200);
                // The root table's offset points past the end.
                control[..4].fill(0xff);
                framed(kind, &control, &[])
            }
            Defect::Kind => {
                let (at, value) = [(4, 9), (5, 250), (6, 1)][self.below(3) as usize];
                forged(self.valid(), |header| header[at] = value)
            }
            Defect::BatchBit => {
                let mut batch = self.batch.clone();
                self.flip(&mut batch[BATCH_HEADER_BYTES..]);
                wire::produce(PartitionId(1), Durability::QuorumDurable, &batch)
            }
            Defect::Batch => {
                let mut batch = self.batch.clone();
                // The lowest byte of: last offset delta, both timestamps, sequence, record count.
                let at = [9, 17, 25, 39, 43][self.below(5) as usize];
                batch[at] ^= 1 + self.below(255) as u8;
                seal_body(&mut batch);
                wire::produce(PartitionId(1), Durability::QuorumDurable, &batch)
            }
            Defect::Answer => framed(FrameKind::FetchReply, &self.noise(8, 60), &[]),
            Defect::UnknownTarget => self.unknown_target(),
        }
    }

    fn unknown_target(&mut self) -> Vec<u8> {
        let unknown = PartitionId(1 << 30);
        match self.below(3) {
            0 => wire::produce(unknown, Durability::QuorumDurable, &self.batch),
            1 => {
                let wanted = FetchPartition {
                    partition: unknown,
                    offset: Offset(u64::MAX),
                    bytes_max: u32::MAX,
                };
                let fetch = Fetch {
                    wait_max_ms: u32::MAX,
                    bytes_min: u32::MAX,
                    bytes_max: u32::MAX,
                    partitions: vec![wanted; 1],
                    any_replica: true,
                    read_committed: false,
                };
                Encoder::new().encode(&fetch, 3).to_vec()
            }
            _ => Encoder::new().encode(&TopicDescribe { name: "not there".into() }, 4).to_vec(),
        }
    }

    fn valid(&mut self) -> Vec<u8> {
        if self.below(2) == 0 {
            return wire::produce(PartitionId(1 << 30), Durability::QuorumDurable, &self.batch);
        }
        Encoder::new().encode(&TopicDescribe { name: "healthy".into() }, 5).to_vec()
    }

    fn noise(&mut self, least: u64, most: u64) -> Vec<u8> {
        let len = least + self.below(most - least);
        (0..len).map(|_| self.random.next_u64() as u8).collect()
    }

    fn flip(&mut self, bytes: &mut [u8]) {
        let bit = self.below(8 * bytes.len() as u64) as usize;
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

fn framed(kind: FrameKind, control: &[u8], payload: &[u8]) -> Vec<u8> {
    let mut frame = FrameHeader::new(kind, 9, control, payload.len()).encode().to_vec();
    frame.extend_from_slice(control);
    frame.resize(frame.len().next_multiple_of(8), 0);
    frame.extend_from_slice(payload);
    frame
}

/// Changes a header, and makes its checksum valid again.
fn forged(mut frame: Vec<u8>, change: impl FnOnce(&mut [u8])) -> Vec<u8> {
    change(&mut frame);
    let crc = crc32c(&frame[..28]);
    frame[28..32].copy_from_slice(&crc.to_le_bytes());
    frame
}

#[cfg(test)]
mod tests {
    use corelog_protocol::batch::BatchView;
    use corelog_protocol::frame::FrameError;

    use super::*;

    #[test]
    fn every_frame_has_the_reported_defect() {
        let mut generator = Generator::new(7);
        for round in 0..2_000 {
            let (defect, frame) = generator.next(round % 2 == 0);
            let header = FrameHeader::decode(&frame, 1 << 20);
            let is_so = match defect {
                Defect::HeaderBit => header == Err(FrameError::HeaderCrc),
                Defect::Garbage => matches!(header, Err(FrameError::HeaderCrc)),
                Defect::Length => matches!(header, Err(FrameError::TooLarge { .. })),
                Defect::Kind => matches!(header, Err(FrameError::Unsupported(_))),
                Defect::Half => header.is_err() || frame.len() < header.unwrap().frame_bytes(),
                Defect::ControlBit => {
                    matches!(header.unwrap().control(&frame), Err(FrameError::ControlCrc { .. }))
                }
                Defect::Control => Fetch::decode(header.unwrap().control(&frame).unwrap()).is_err(),
                Defect::BatchBit | Defect::Batch => {
                    BatchView::parse(header.unwrap().payload(&frame).unwrap()).is_err()
                }
                Defect::Answer | Defect::UnknownTarget => {
                    header.unwrap().frame_bytes() == frame.len()
                }
            };
            assert!(is_so, "{defect:?}: {frame:02x?}");
            assert_eq!(defect.ends_the_stream(), round % 2 == 1);
        }
    }
}
