//! I24: a small request from an account that holds little memory is not refused for lack of memory.
//!
//! Only native produce and fetch requests are checked, using their replies on the wire. Closed connections and stored
//! state are not. A refusal is excused only if, since the request arrived, its account has held a lot of memory or the
//! broker's own work has used the reserve. Large holders alone must never get that far.

use std::collections::BTreeMap;

use corelog_base::account::Account;
use corelog_base::io::memory::Memory;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::ErrorReply;
use corelog_shard::Shard;

use super::answers::Request;
use crate::trace::{Checked, Violation};

const SMALL_FRAME_BYTES: usize = 2 << 10;
const LITTLE_BYTES: usize = 32 << 10;

/// Each timestamp records the most recent event of its kind.
#[derive(Debug, Default)]
pub struct NeighbourCheck {
    /// Time of each stream's latest large frame.
    large_frame_at: BTreeMap<usize, u64>,
    held_much_at: BTreeMap<Account, u64>,
    reserve_taken_at: Option<u64>,
    pub looked: u64,
}

/// A request that is receiving its reply.
#[derive(Debug)]
pub struct Answered<'a> {
    pub stream: usize,
    pub account: &'a Account,
    pub request: Request,
    pub asked_at: u64,
}

impl NeighbourCheck {
    pub fn on_request(&mut self, stream: usize, now: u64, frame_bytes: usize) {
        if frame_bytes > SMALL_FRAME_BYTES {
            self.large_frame_at.insert(stream, now);
        }
    }

    /// Called before and after each step of a shard.
    pub fn observe(&mut self, now: u64, shard: &Shard, memory: &dyn Memory) {
        let budget = shard.config().memory_bytes;
        let used_bytes = memory.used_bytes() + shard.held_bytes();

        // Below this usage, there is no reason to refuse any account.
        if used_bytes < budget / 4 {
            return;
        }
        let mut large_bytes = 0;
        for holding in
            shard.borrowed().holdings().into_iter().filter(|holding| holding.held > LITTLE_BYTES)
        {
            large_bytes += holding.held;
            self.held_much_at.insert(holding.account, now);
        }

        let reserve_from = budget / 64 * 49;
        if used_bytes > reserve_from && large_bytes <= reserve_from {
            self.reserve_taken_at = Some(now);
        }
    }

    pub fn on_answer(&mut self, answered: &Answered<'_>, error: Option<&ErrorReply>) -> Checked {
        let Answered { stream, account, request, asked_at } = *answered;
        let excuses = [
            self.large_frame_at.get(&stream),
            self.held_much_at.get(account),
            self.reserve_taken_at.as_ref(),
        ];
        let is_excused = excuses.into_iter().flatten().any(|at| *at >= asked_at);

        // Other kinds of small requests can have large replies.
        if is_excused
            || !matches!(request, Request::Produce { .. } | Request::Other(FrameKind::Fetch))
        {
            return Ok(());
        }
        self.looked += 1;
        if error.is_some_and(|error| error.message.contains("share of the shard's memory")) {
            let text = format!(
                "{account} holds little, and its {request:?} was refused for lack of memory"
            );
            return Err(Violation::new("I24", text));
        }
        Ok(())
    }
}
