//! Memory accounting for fetches. The client's account pays first for the waiting request, and then for the records in
//! the reply.

use corelog_api::refusal::OVERLOADED;
use corelog_api::{Caller, FetchDialect, Refusal, SubFetchKind};
use corelog_base::account::Use;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{FETCH_BYTES_MAX, FETCH_WAIT_MS_MAX};
use corelog_lanes::lane::ReadRole;
use corelog_log::PartitionBounds;
use corelog_protocol::ErrorCode;
use corelog_protocol::message::Fetch;
use corelog_step::Cx;

use super::{FetchJob, FetchWait, Fetches, READ_BYTES_MIN, cold};

/// Heap bytes of a fetch, excluding its records.
fn held_bytes(fetch: &Fetch) -> usize {
    512 + fetch.partitions.len() * 96
}

impl Fetches {
    /// Checks that the paying account has capacity for one more fetch.
    pub fn admit(cx: &Cx<'_>, fetch: &Fetch) -> Result<(), Refusal> {
        if cx.can_hold(held_bytes(fetch)) { Ok(()) } else { Err(OVERLOADED) }
    }

    /// Queues a fetch to run. Clamps its limits to those of the broker.
    pub fn start(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        mut fetch: Fetch,
        dialect: FetchDialect,
    ) -> Result<(), Refusal> {
        let loan = cx.loan(Use::Requests, held_bytes(&fetch));
        let permit = self.permits.take(&loan)?;
        cx.hold(loan.bytes());

        fetch.wait_max_ms = fetch.wait_max_ms.min(FETCH_WAIT_MS_MAX);
        let takes_batches = dialect.sub_fetch() != SubFetchKind::Ahead;
        let bytes_max = if takes_batches { FETCH_BYTES_MAX } else { u32::MAX };
        fetch.bytes_max = fetch.bytes_max.clamp(1, bytes_max);
        // Cap the fetch's minimum size at half of the reply's capacity, because batches rarely fill a reply to the last
        // byte. Round up, because a fetch with a minimum of 0 bytes would never wait.
        let limits = fetch.partitions.iter().map(|wanted| wanted.bytes_max);
        let reachable_bytes = limits.fold(0, u32::saturating_add).clamp(1, fetch.bytes_max);
        fetch.bytes_min = fetch.bytes_min.min(reachable_bytes.div_ceil(2));

        let wait = Nanos::from_millis(u64::from(fetch.wait_max_ms));
        let job = FetchJob {
            caller,
            deadline: cx.now.monotonic + wait,
            waiting: FetchWait::No,
            wait_number: 0,
            awaited_count: 0,
            read_role: ReadRole::Leader,
            found: Vec::with_capacity(fetch.partitions.len()),
            pieces: Vec::new(),
            range_bytes: 0,
            bytes: 0,
            has_error: false,
            is_full: !takes_batches,
            is_stale: false,
            missing_bytes: fetch.bytes_min.max(1).into(),
            is_forced: wait == Nanos(0) || fetch.bytes_min == 0,
            loan,
            _permit: permit,
            reserve_bytes: None,
            read_bytes: 0,
            cold: cold::ColdReads::default(),
            fetch,
            dialect,
        };
        let id = self.jobs.insert(job);
        self.by_caller.insert(caller, id);
        self.ready.push_back(id);
        Ok(())
    }
}

impl FetchJob {
    /// Returns the number of bytes that the next read may add to the reply. Those bytes stay in memory until the client
    /// has read them.
    pub(super) fn room_for_read(&mut self, cx: &Cx<'_>, is_cold: impl FnOnce() -> bool) -> usize {
        let room = cx.room_for(&self.loan);
        let has_only_reserve = room <= READ_BYTES_MIN.max(cx.small_bytes());
        self.reserve_bytes = has_only_reserve.then_some(room);

        // A client that is down to its memory reserve may not read from disk. The size of a batch on disk is unknown
        // until it is read, and a single batch can exceed the whole reserve.
        if has_only_reserve && is_cold() { 0 } else { room.saturating_sub(self.bytes) }
    }

    /// Charges the budget for a read's batches before they arrive.
    pub(super) fn reserve_for_read(&mut self, cx: &mut Cx<'_>, bytes: usize) {
        self.read_bytes += bytes;
        self.loan.set(self.loan.bytes() + bytes);
        cx.hold(bytes);
    }

    /// Ends the reservation. The buffer pool counts the batches from now on.
    pub(super) fn end_reservation(&mut self, cx: &mut Cx<'_>) {
        let bytes = std::mem::take(&mut self.read_bytes);
        self.loan.set(self.loan.bytes() - bytes);
        cx.release(bytes);
    }

    /// The result for a partition when there is no memory for its records. The fetch responds with the records found so
    /// far.
    pub(super) fn without_room(
        &mut self,
        bounds: PartitionBounds,
    ) -> Result<PartitionBounds, ErrorCode> {
        self.is_forced = true;
        if self.bytes == 0 { Err(ErrorCode::Overloaded) } else { Ok(bounds) }
    }
}
