//! Decides whether a batch is a retry, if it has the sequence and record count of a stored batch but another checksum.
//!
//! The checksum of a true retry differs if the broker has changed the original's timestamps, or if the client has
//! rebuilt the batch. But kafkajs also sends other records under the sequence of a failed request, and acknowledging
//! those as a retry would lose them. So the original is read from the log, and the helper thread compares the records.
//! The batch waits where it is in the meantime.

use std::collections::BTreeMap;

use corelog_base::account::Account;
use corelog_base::io::memory::Piece;
use corelog_base::io::task::{Pending, Task};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_log::Read;
use corelog_protocol::batch::{BatchView, Effort, Record};
use corelog_protocol::compression::Codec;
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::Offset;
use corelog_step::{Cx, LaneIndex};

use super::batch::NewBatch;
use super::inspection::BatchKey;
use super::lane::{Lane, ReadOwner};

/// A comparison is dropped after this time, because the client of its batch may have disconnected.
const KEPT_FOR: Nanos = Nanos::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    SameRecords,
    OtherRecords,
    /// Retention, compaction or corruption has removed records of the original.
    OriginalGone,
    /// The original is not committed or not readable yet, or there is no memory for a comparison.
    NotNow,
}

/// The comparisons that are running, or whose batch has yet to ask for the verdict.
#[derive(Default)]
pub struct Comparisons {
    by_batch: BTreeMap<BatchKey, Comparison>,
    last_number: u64,
}

struct Comparison {
    number: u64,
    started_at: Monotonic,
    account: Account,
    base_offset: Offset,
    stage: Stage,
}

enum Stage {
    Reading { batch: Vec<u8> },
    Comparing(Pending<Verdict>),
}

impl Comparisons {
    /// Compares a batch with the stored one at `base_offset`. Returns `None` if the batch has to wait and ask again.
    #[cold]
    pub fn compare(
        &mut self,
        cx: &mut Cx<'_>,
        (index, lane): (LaneIndex, &mut Lane),
        new: &NewBatch,
        base_offset: Offset,
    ) -> Option<Verdict> {
        let key = BatchKey::of(cx, index, new);
        if let Some(known) = self.by_batch.get_mut(&key).filter(|it| it.base_offset == base_offset)
        {
            let Stage::Comparing(verdict) = &mut known.stage else { return None };
            return verdict.take().inspect(|_| drop(self.by_batch.remove(&key)));
        }
        if !cx.may_offload(&new.sender, new.batch.len as usize) {
            return Some(Verdict::NotNow);
        }

        let now = cx.now.monotonic;
        self.by_batch.retain(|_, known| now < known.started_at + KEPT_FOR);
        self.last_number += 1;
        let number = self.last_number;
        let stage = Stage::Reading { batch: cx.memory.piece(new.batch).to_vec() };
        let account = new.sender.clone();
        self.by_batch
            .insert(key, Comparison { number, started_at: now, account, base_offset, stage });

        let (partition, mut pieces) = ((new.produce.partition, 0), Vec::new());
        match lane.log_mut().read(&mut cx.io(), partition, base_offset, 1, &mut pieces) {
            Read::Waiting(read) => lane.await_read(read, ReadOwner::Comparison(number)),
            read => self.on_read(cx, number, read, pieces),
        }
        None
    }

    /// Hands the two batches to the helper thread, whose task wakes the waiting one.
    pub fn on_read(&mut self, cx: &mut Cx<'_>, number: u64, read: Read, pieces: Vec<Piece>) {
        if let Some((key, known)) = self.by_batch.iter_mut().find(|(_, it)| it.number == number)
            && let Stage::Reading { batch } = &mut known.stage
        {
            let first =
                pieces.first().and_then(|piece| Entries::new(cx.memory.piece(*piece)).next());
            let original = match (first, read) {
                (Some(Ok((entry, body))), _) if entry.base_offset == known.base_offset => {
                    Ok(body.to_vec())
                }
                (_, Read::AtEnd | Read::Loading(_) | Read::Busy | Read::Failed) => {
                    Err(Verdict::NotNow)
                }
                _ => Err(Verdict::OriginalGone),
            };
            let batch = std::mem::take(batch);
            let input_bytes = batch.len() + original.as_ref().map_or(0, Vec::len);

            let (task, verdict) = Task::new(move |effort| match original {
                Ok(original) => {
                    compare_records(&original, &batch, effort).unwrap_or(Verdict::OtherRecords)
                }
                Err(verdict) => verdict,
            });
            cx.offload(&known.account, key.owner, input_bytes, task);
            known.stage = Stage::Comparing(verdict);
        }
        cx.memory.release_all(pieces);
    }
}

/// Compares everything but the timestamps. Returns `None` if a batch is invalid.
fn compare_records(original: &[u8], batch: &[u8], effort: &mut Effort) -> Option<Verdict> {
    let mut codec = Codec::default();
    let (original, batch) = (codec.open(original, effort).ok()?, codec.open(batch, effort).ok()?);
    let original = BatchView::check_header(&original).ok()?;
    let batch = BatchView::check_header(&batch).ok()?;
    if original.header().record_count != batch.header().record_count {
        return Some(Verdict::OriginalGone);
    }

    let is_same = |old: Record<'_>, new: Record<'_>| {
        (old.key, old.value) == (new.key, new.value) && old.headers().eq(new.headers())
    };
    let mut pairs = original.records().flatten().zip(batch.records().flatten());
    Some(if pairs.all(|(old, new)| is_same(old, new)) {
        Verdict::SameRecords
    } else {
        Verdict::OtherRecords
    })
}
