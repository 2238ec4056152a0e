//! Retries and outcomes, using a driver with scripted responses.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::ready;
use std::time::Duration;

use corelog_protocol::ids::{LaneId, PartitionId, ProducerId};
use corelog_protocol::message::{TransactionChanged, TransactionReply};
use futures_lite::future::block_on;

use super::{AtomicWrite, Driver, HeldJob, Outcome};
use crate::engine::{AdminReply, AdminRequest, Config, Effects, Engine, Now, Receipt};
use crate::{Error, ErrorCode, Record, Refusal};

const HOUR_MS: i64 = 3_600_000;

#[derive(Debug)]
struct Script {
    engine: RefCell<Engine<()>>,
    now: Cell<Now>,
    /// The errors of the next attempts. Later attempts succeed.
    errors: RefCell<VecDeque<Error>>,
}

#[derive(Debug)]
enum NoJob {}

impl Script {
    /// The delivery timeout allows for two attempts.
    fn failing_with<const N: usize>(errors: [Error; N]) -> Self {
        let mut config = Config::new(vec![([127, 0, 0, 1], 1).into()]);
        config.producer.delivery_nanos_max = 30_000_000;
        Self {
            engine: Engine::new(config, 1).into(),
            now: Cell::default(),
            errors: RefCell::new(errors.into()),
        }
    }

    fn commit(&self) -> Outcome<&Self> {
        block_on(AtomicWrite::new(&self).send(&Record::to("orders")).commit())
    }
}

impl<'a> Driver for &'a Script {
    type Token = ();
    type Job = NoJob;

    fn now(&self) -> Now {
        self.now.get()
    }

    fn random(&self) -> u64 {
        7
    }

    fn request(
        &self,
        request: AdminRequest,
        timeout: Duration,
    ) -> impl Future<Output = Result<AdminReply, Error>> + use<'a> {
        ready(match request {
            AdminRequest::Layout { .. } => {
                Ok(AdminReply::Layout(vec![(PartitionId(1), LaneId(1))], Default::default()))
            }
            AdminRequest::Sleep => {
                let monotonic = self.now().monotonic.after(timeout.as_nanos() as u64);
                self.now.set(Now { monotonic, ..self.now() });
                Ok(AdminReply::Done)
            }
            _ => {
                let changed = TransactionReply::Changed(TransactionChanged {
                    producer: ProducerId(7),
                    epoch: 0,
                    aborted: false,
                });
                self.errors
                    .borrow_mut()
                    .pop_front()
                    .map_or(Ok(AdminReply::Transaction(changed)), Err)
            }
        })
    }

    fn with_engine<R>(&self, call: impl FnOnce(&mut Engine<()>, Now, &mut Effects<()>) -> R) -> R {
        call(&mut self.engine.borrow_mut(), self.now(), &mut Vec::new())
    }

    fn is_same(&self, other: &Self) -> bool {
        std::ptr::eq(*self, *other)
    }
}

impl HeldJob for NoJob {
    fn topic_and_queue(&self) -> (&str, &str) {
        match *self {}
    }

    fn receipt(&self) -> Receipt {
        match *self {}
    }

    fn forget(self) {}
}

fn refused(code: ErrorCode) -> Error {
    Error::Refused(Refusal::new(code))
}

#[test]
fn refused_retry_leaves_the_outcome_of_a_lost_answer_unknown() {
    let script = Script::failing_with([Error::ConnectionLost, refused(ErrorCode::NotLeader)]);
    assert!(matches!(script.commit(), Outcome::Unknown(_)));
}

#[test]
fn write_that_a_lane_may_have_forgotten_is_not_sent_again() {
    fn resolve_after(script: &Script, hours: i64) -> Outcome<&Script> {
        let Outcome::Unknown(pending) = script.commit() else { panic!("an answer has come") };
        let mut now = script.now();
        now.wall.0 += hours * HOUR_MS;
        script.now.set(now);
        block_on(pending.resolve())
    }

    let script = || Script::failing_with([Error::ConnectionLost, Error::ConnectionLost]);
    assert!(matches!(resolve_after(&script(), 11), Outcome::Committed));
    assert!(matches!(resolve_after(&script(), 13), Outcome::Indeterminate(_)));
}

#[test]
fn retry_that_is_damaged_in_transit_does_not_give_the_outcome_up() {
    let damaged = || refused(ErrorCode::Malformed);
    let script = Script::failing_with([Error::ConnectionLost, damaged(), damaged()]);
    let Outcome::Unknown(pending) = script.commit() else { panic!("the outcome is given up") };
    assert!(matches!(block_on(pending.resolve()), Outcome::Committed));
}
