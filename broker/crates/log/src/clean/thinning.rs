//! Re-encodes batches without the records that compaction has found to be superseded. Compressed and large batches are
//! processed on the helper thread.
//!
//! When a rewrite reaches such a batch, it pauses and sends the helper thread copies of all such batches in the current
//! read. The rewrite repeats the read once the results arrive, so that it need not hold pool buffers while waiting.

use std::borrow::Cow;
use std::collections::BTreeMap;

use corelog_base::io::task::{Pending, Task};
use corelog_base::limits::BODY_BYTES_HARD;
use corelog_protocol::batch::{BatchHeader, Compression};
use corelog_protocol::compression::Codec;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::Lsn;
use roaring::RoaringTreemap;

/// Largest uncompressed batch that is re-encoded within a step.
const STEP_BYTES_MAX: usize = 128 << 10;
/// A helper thread task stops at the end of the current batch once it has processed this many uncompressed bytes. This
/// bounds the task's run time and the size of its result.
const TASK_BYTES: usize = 2 << 20;

#[derive(Debug, Default)]
pub struct Thinner {
    pending: Option<Pending<BTreeMap<Lsn, Thinned>>>,
    finished: BTreeMap<Lsn, Thinned>,
}

#[derive(Debug)]
pub enum Thinned {
    Unchanged,
    Changed { body: Vec<u8>, removed: u64 },
}

/// A batch that a task on the helper thread has to re-encode.
pub struct CostlyBatch {
    header: EntryHeader,
    body: Vec<u8>,
    superseded: RoaringTreemap,
}

impl Thinner {
    /// Whether a task is running. Collects the results of a finished one.
    pub fn is_waiting(&mut self) -> bool {
        if let Some(finished) = self.pending.as_mut().and_then(Pending::take) {
            *self = Self { pending: None, finished };
        }
        self.pending.is_some()
    }

    /// Removes the superseded records from a batch. Returns `None` if the batch is too costly to process in this step.
    /// Such a batch must be passed to [`Self::offload`].
    pub fn thin(
        &mut self,
        header: &EntryHeader,
        body: &[u8],
        superseded: &RoaringTreemap,
    ) -> Option<Thinned> {
        if !is_costly(body) {
            return Some(thin(&mut Codec::default(), header, body, superseded, &mut 0));
        }
        if superseded_in(header, superseded).is_empty() {
            return Some(Thinned::Unchanged);
        }
        // Only the helper thread may process this batch. If there is no result yet, the caller must offload it.
        self.finished.remove(&header.lsn)
    }

    /// Returns a task that removes the superseded records from these batches. The task may stop early, but always
    /// processes the first batch.
    pub fn offload(&mut self, batches: Vec<CostlyBatch>) -> Task {
        let (task, pending) = Task::new(move |_| {
            let mut codec = Codec::default();
            let mut finished = BTreeMap::new();
            let mut bytes = 0;
            for CostlyBatch { header, body, superseded } in batches {
                finished
                    .insert(header.lsn, thin(&mut codec, &header, &body, &superseded, &mut bytes));
                if bytes >= TASK_BYTES {
                    break;
                }
            }
            finished
        });
        self.pending = Some(pending);
        task
    }
}

impl CostlyBatch {
    /// Copies a batch for a task on the helper thread. Returns `None` if the batch does not need a task.
    pub fn copy(header: EntryHeader, body: &[u8], superseded: &RoaringTreemap) -> Option<Self> {
        let superseded = is_costly(body).then(|| superseded_in(&header, superseded))?;
        (!superseded.is_empty()).then(|| Self { header, body: body.to_vec(), superseded })
    }
}

fn is_costly(body: &[u8]) -> bool {
    body.len() > STEP_BYTES_MAX
        || BatchHeader::decode(body).is_ok_and(|batch| batch.compression != Compression::None)
}

fn superseded_in(header: &EntryHeader, superseded: &RoaringTreemap) -> RoaringTreemap {
    let mut offsets = RoaringTreemap::new();
    offsets.insert_range(header.base_offset.0..header.next_offset().0);
    offsets &= superseded;
    offsets
}

/// Removes the superseded records from a batch, and adds the batch's approximate uncompressed size to `bytes`.
fn thin(
    codec: &mut Codec,
    header: &EntryHeader,
    body: &[u8],
    superseded: &RoaringTreemap,
    bytes: &mut usize,
) -> Thinned {
    let mut removed = 0;
    let kept = codec.retain(body, |record| {
        *bytes += record.content_bytes() + 8;
        let is_superseded =
            superseded.contains(header.base_offset.0 + u64::from(record.offset_delta));
        removed += u64::from(is_superseded);
        !is_superseded
    });

    match kept {
        Ok(Cow::Owned(body)) if body.len() <= BODY_BYTES_HARD => Thinned::Changed { body, removed },
        // Nothing was removed, or recompression made the batch too large.
        Ok(_) => Thinned::Unchanged,
        Err(_) => {
            // The batch cannot be decoded, so it is left unchanged. The failed attempt may have cost a full
            // decompression, so charge the task's whole budget for it.
            *bytes += TASK_BYTES;
            Thinned::Unchanged
        }
    }
}
