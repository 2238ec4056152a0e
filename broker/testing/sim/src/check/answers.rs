//! The client-visible part of I12: each request gets exactly one response, or its connection closes.

use std::collections::{BTreeMap, BTreeSet};

use corelog_protocol::Durability;
use corelog_protocol::batch::BatchView;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::QueueWatch;
use corelog_protocol::produce::{Intent, Produce};

use crate::trace::{Checked, Violation};

/// A client's request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    Produce {
        partition: PartitionId,
        durability: Durability,
        body_crc: u32,
        record_count: u32,
        may_be_fenced: bool,
    },
    /// The broker may hold this request for so many ns. The workers of a queue with many partitions choose up to a minute.
    QueueWatch {
        wait: u64,
    },
    Other(FrameKind),
}

impl Request {
    pub fn read(header: &FrameHeader, frame: &[u8]) -> Self {
        let produce = || {
            let (control, payload) = (header.control(frame).ok()?, header.payload(frame).ok()?);
            let (produce, intent) = Produce::decode_request(header.kind, control, payload).ok()?;
            let Produce { partition, durability, .. } = produce;
            let (body_crc, record_count) = if intent.has_records() {
                let batch = BatchView::check_header(payload).ok()?;
                (batch.stored_crc(), batch.header().record_count)
            } else {
                let batch = corelog_log::ProducerInfo::read(partition, payload)?;
                (batch.crc, batch.record_count)
            };
            let may_be_fenced = matches!(intent, Intent::AppendAt(_) | Intent::Fence { .. });
            Some(Request::Produce { partition, durability, body_crc, record_count, may_be_fenced })
        };
        let watch = || QueueWatch::decode(header.control(frame).ok()?).ok();
        let known = match header.kind {
            FrameKind::QueueWatch => {
                watch().map(|it| Request::QueueWatch { wait: u64::from(it.wait_ms) * 1_000_000 })
            }
            kind => kind.is_produce().then(produce).flatten(),
        };
        known.unwrap_or(Request::Other(header.kind))
    }

    fn needs_answer(&self) -> bool {
        !matches!(self, Request::Produce { durability: Durability::None, .. })
    }
}

/// Outstanding requests, by connection and correlation id.
#[derive(Debug, Default)]
pub struct AnswerCheck {
    open: BTreeMap<(u64, u64), (u64, Request)>,
    /// Requests that were refused based on their header alone, while the rest of the frame is still to come.
    early: BTreeSet<(u64, u64)>,
    pub looked: u64,
}

impl AnswerCheck {
    pub fn on_request(
        &mut self,
        link: u64,
        now: u64,
        header: &FrameHeader,
        frame: &[u8],
    ) -> Checked {
        if self.early.remove(&(link, header.correlation)) {
            return Ok(());
        }
        let request = Request::read(header, frame);
        match self.open.insert((link, header.correlation), (now, request)) {
            Some((_, earlier)) if earlier.needs_answer() => {
                let text =
                    format!("a client reused correlation {} of {earlier:?}", header.correlation);
                Err(Violation::new("client", text))
            }
            _ => Ok(()),
        }
    }

    /// A frame may be refused before it has fully arrived. `partial` is the header of the incomplete frame.
    pub fn on_early_answer(
        &mut self,
        link: u64,
        header: &FrameHeader,
        partial: Option<FrameHeader>,
    ) -> Option<Request> {
        let partial = partial.filter(|partial| partial.correlation == header.correlation)?;
        let is_new =
            header.kind == FrameKind::Error && self.early.insert((link, header.correlation));
        self.looked += u64::from(is_new);
        is_new.then_some(Request::Other(partial.kind))
    }

    /// Returns the arrival time of the request that this frame responds to.
    pub fn asked_at(&self, link: u64, header: &FrameHeader) -> Option<u64> {
        self.open.get(&(link, header.correlation)).map(|(at, _)| *at)
    }

    /// Returns the request that this frame responds to.
    pub fn on_answer(&mut self, link: u64, header: &FrameHeader) -> Result<Request, Violation> {
        self.looked += 1;
        match self.open.remove(&(link, header.correlation)) {
            Some((_, request)) => Ok(request),
            None => {
                let text =
                    format!("{} {} answers no open request", header.kind, header.correlation);
                Err(Violation::new("I12", text))
            }
        }
    }

    /// Called when the client closes a connection, which is how a request that never gets a response ends. Checks that
    /// no request that the shard received has waited longer than `patience`.
    pub fn on_given_up(&self, link: u64, now: u64, patience: u64) -> Checked {
        let open = self.open.range((link, 0)..=(link, u64::MAX));
        Self::check_waiting(open, now, patience)
    }

    /// Whether any request has waited longer than `length`.
    pub fn has_waiting(&self, now: u64, length: u64) -> bool {
        Self::check_waiting(self.open.iter(), now, length).is_err()
    }

    pub fn on_closed(&mut self, link: u64) {
        let open = self.open.range((link, 0)..=(link, u64::MAX)).map(|(key, _)| *key);
        for key in open.collect::<Vec<_>>() {
            self.open.remove(&key);
        }
    }

    /// Checks that no request has waited longer than `patience` for its response.
    pub fn check_patience(&self, now: u64, patience: u64) -> Checked {
        Self::check_waiting(self.open.iter(), now, patience)
    }

    fn check_waiting<'a>(
        mut open: impl Iterator<Item = (&'a (u64, u64), &'a (u64, Request))>,
        now: u64,
        patience: u64,
    ) -> Checked {
        let late = open.find(|(_, (since, request))| {
            let wait = if let Request::QueueWatch { wait } = request { *wait } else { 0 };
            request.needs_answer() && now.saturating_sub(*since) > patience + wait
        });
        match late {
            Some(((link, correlation), (since, request))) => {
                let waited = (now - since) / 1_000_000;
                let text = format!(
                    "{request:?} (link {link}, correlation {correlation}) has had no answer for {waited} ms"
                );
                Err(Violation::new("I12", text))
            }
            None => Ok(()),
        }
    }
}
