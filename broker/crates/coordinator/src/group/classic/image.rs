//! The durable state of a classic group. Its serialized state (`image` below) is written when a generation begins, when
//! the generation receives its assignments, when a static member is replaced, and as part of a coordinator snapshot.
//!
//! The serialized state may be far larger than a record, so it is split into consecutive parts and takes effect only
//! once the last part is written. If only the first parts survive a crash, the previous state remains in effect.
//!
//! ```text
//! image:  crc32c u32 | format u8 = 1 | phase u8 | 0 u16 | protocol type, generation u32, protocol, leader,
//!         count u32, count x member
//! phase:  0 waiting for members to join, 1 waiting for the assignments, 2 stable; without members the group is empty
//! member: id, is_static u8, instance, client id, client host, session timeout u32, rebalance timeout u32,
//!         count u32, count x (protocol, metadata), assignment
//! ```

use std::sync::Arc;

use corelog_api::kafka_group::classic::{MemberProfile, Protocol};
use corelog_base::codec::{DecodeError, Reader, Writer};

use super::{Classic, ClassicHandler, Member, Phase};
use crate::group::record::Record;

const FORMAT: u8 = 1;
/// Maximum size of one part of the serialized state. This size leaves space for the record's other fields within the
/// journal's record size limit.
const PART_BYTES_MAX: usize = 12 << 10;

/// One change to a classic group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClassicRecord {
    /// One part of a serialized state. The part starts at `position`, and the whole state is `image_bytes` long.
    ImagePart { position: u32, image_bytes: u32, bytes: Box<[u8]> },
    /// This member was removed, so the remaining members must rejoin.
    MemberRemoved(Arc<str>),
}

impl ClassicHandler<'_> {
    pub(super) fn write_image(&mut self) {
        for record in self.group.classic.image() {
            self.journal.push(&self.group.name, record);
        }
    }
}

impl Classic {
    /// The records that rebuild the classic part of a group. Empty if the group has never had a generation.
    pub fn image(&self) -> Vec<Record> {
        if self.generation == 0 {
            return Vec::new();
        }
        let image = self.encode();
        let mut records = Vec::new();
        for (number, bytes) in image.chunks(PART_BYTES_MAX).enumerate() {
            records.push(Record::Classic(ClassicRecord::ImagePart {
                position: (number * PART_BYTES_MAX) as u32,
                image_bytes: image.len() as u32,
                bytes: bytes.into(),
            }));
        }
        records
    }

    /// Applies a committed record. [`Self::start`] sets the deadlines afterwards.
    pub fn replay(&mut self, record: &ClassicRecord) {
        match record {
            ClassicRecord::ImagePart { position, image_bytes, bytes } => {
                if *position == 0 {
                    self.partial_image.clear();
                }
                // An earlier part is missing, which happens only if journal records were lost. Ignoring this part is
                // safe, because after such a loss the group drops all its members anyway.
                if *position as usize != self.partial_image.len() {
                    return;
                }

                self.partial_image.extend_from_slice(bytes);
                if self.partial_image.len() < *image_bytes as usize {
                    return;
                }
                match Self::decode(&std::mem::take(&mut self.partial_image)) {
                    Ok(decoded) => *self = decoded,
                    Err(DecodeError) => tracing::error!("skipped a corrupt image of a group"),
                }
            }
            ClassicRecord::MemberRemoved(id) => {
                if self.members.remove(id).is_some() {
                    self.phase = Phase::Overdue;
                }
            }
        }

        if self.members.is_empty() {
            self.phase = Phase::Empty;
        }
        self.recount();
    }

    fn encode(&self) -> Vec<u8> {
        let phase = match self.phase {
            Phase::Empty | Phase::Gathering { .. } | Phase::Preparing { .. } | Phase::Overdue => 0,
            Phase::Completing => 1,
            Phase::Stable => 2,
        };
        let mut out = Writer::new(FORMAT, phase);
        out.text(&self.protocol_type);
        out.u32(self.generation.cast_unsigned());
        out.text(&self.protocol);
        out.text(&self.leader);
        // Skip new members: they may not know their ids yet, so the next coordinator would wait for them in vain.
        let members = self.members.iter().filter(|(_, member)| !member.is_new);
        out.u32(members.clone().count() as u32);
        for (id, Member { profile, assignment, .. }) in members {
            out.text(id);
            out.put(&profile.instance.is_some());
            out.text(profile.instance.as_deref().unwrap_or_default());
            out.text(&profile.client_id);
            out.text(&profile.client_host);
            out.u32(profile.session_timeout_ms);
            out.u32(profile.rebalance_timeout_ms);
            out.u32(profile.protocols.len() as u32);
            for protocol in &profile.protocols {
                out.text(&protocol.name);
                out.bytes(&protocol.metadata);
            }
            out.bytes(assignment);
        }
        out.finish()
    }

    fn decode(image: &[u8]) -> Result<Self, DecodeError> {
        let (phase, mut fields) = Reader::new(image, FORMAT)?;
        let classic = Self {
            phase: match phase {
                0 => Phase::Overdue,
                1 => Phase::Completing,
                2 => Phase::Stable,
                _ => return Err(DecodeError),
            },
            protocol_type: fields.text()?.into(),
            generation: fields.u32()?.cast_signed(),
            protocol: fields.text()?.into(),
            leader: fields.text()?.into(),
            members: fields.list(decode_member)?.into_iter().collect(),
            ..Self::default()
        };
        fields.finish().map(|()| classic)
    }
}

fn decode_member(fields: &mut Reader<'_>) -> Result<(Arc<str>, Member), DecodeError> {
    let id = fields.text()?.into();
    let is_static: bool = fields.get()?;
    let profile = MemberProfile {
        instance: is_static.then_some(fields.text()?.into()),
        client_id: fields.text()?.into(),
        client_host: fields.text()?.into(),
        session_timeout_ms: fields.u32()?,
        rebalance_timeout_ms: fields.u32()?,
        protocols: fields.list(|fields| {
            Ok(Protocol { name: fields.text()?.into(), metadata: fields.bytes()?.into() })
        })?,
    };
    Ok((id, Member { assignment: fields.bytes()?.into(), ..Member::new(profile, false) }))
}
