//! Simulated operators that move partitions between lanes with the client's real mover.
//!
//! Two of them work on the same moves without knowing of each other. Each may die after any response, and whoever finds
//! an unfinished move resumes or cancels it. Once the faults have ended, every move must come to an end.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use corelog::engine::moves::Mover;
use corelog::engine::transaction::Driver;
use corelog::engine::{AdminReply, AdminRequest, RequestId};
use corelog::moves::{MoveOutcome, MovePlan};
use corelog::{Error, ErrorCode, LaneId};
use corelog_base::io::random::Random;
use corelog_protocol::message::{AdminAnswer, MoveAction, MoveAdvance, MoveList};

use super::Role;
use super::transactions::driver::{Answer, Attempt, PATIENCE, SimDriver};
use super::transactions::{KEYED, PLAIN};
use crate::trace::Violation;
use crate::world::Cx;
use crate::world::plan::{
    Aimed, CutStyle, FaultKind, Moment, Plan, QUIET_START, ROOMY_BYTES, Theme, Victim,
};
use crate::world::pools::TOPIC_POOL;

const MILLIS: u64 = 1_000_000;

/// Time after the faults in which all moves must end.
const FINISH: u64 = 60_000 * MILLIS;

#[derive(Debug, Default)]
pub struct Movers(BTreeMap<usize, Operator>);

#[derive(Debug)]
struct Operator {
    driver: SimDriver,
    command: Option<Command>,
    in_flight: BTreeMap<RequestId, Attempt>,
}

/// One run of the command line. Its result is the name of a counter.
struct Command(Pin<Box<dyn Future<Output = Result<&'static str, Error>>>>);

impl Plan {
    /// Adds operators that move partitions, and power cuts at the steps of their moves.
    pub fn with_moves(mut self) -> Self {
        (self.has_moves, self.disk_bytes) = (true, ROOMY_BYTES);
        // A partition never returns to a lane, so a run with few lanes would have few moves.
        if self.brokers == 1 {
            self.lanes_per_shard = 4 / self.shards[0].min(2);
        }

        // If the plan has no power cuts, its checkers may rely on there being none.
        let is_cut = |(_, fault): &(u64, FaultKind)| matches!(fault, FaultKind::PowerCut { .. });
        if self.faults.iter().any(is_cut) || self.theme == Theme::Aimed {
            let mut random = Random::new(self.seed ^ 0x0004_07e5);
            let earliest = QUIET_START.min(self.end / 4);
            for _ in 0..2 + random.below(4) {
                let at = earliest + random.below((self.end - earliest) / 2);
                self.faults.push((at, FaultKind::AimedCut(draw_cut(&mut random))));
            }
            self.faults.sort_by_key(|(at, _)| *at);
        }
        self
    }
}

fn draw_cut(random: &mut Random) -> Aimed {
    let after_max = if random.chance(1, 2) { 3 } else { 20 };
    Aimed {
        moment: if random.chance(1, 2) { Moment::Sealed } else { Moment::MoveStepped },
        skips: random.below(4) as u32,
        victim: if random.chance(1, 4) { Victim::All } else { Victim::Sender },
        style: if random.chance(1, 2) { CutStyle::Bare } else { CutStyle::Torn(50) },
        after: random.below(after_max) as u32,
        down: 1 + random.below(100 * MILLIS),
    }
}

impl Movers {
    pub fn add_clients(&mut self, cx: &mut Cx) {
        for _ in 0..1 + cx.below(2) {
            let client = cx.add_client(Role::Mover, |_| {});
            let driver = SimDriver::new(cx, client);
            self.0.insert(client, Operator { driver, command: None, in_flight: BTreeMap::new() });
        }
    }

    pub fn work(&mut self, cx: &mut Cx, client: usize) {
        let Some(operator) = self.0.get_mut(&client) else { return };
        if operator.command.is_none() {
            operator.command = draw_command(cx, operator.driver.clone());
            operator.poll(cx, client);
        }
    }

    pub fn on_answered(&mut self, cx: &mut Cx, client: usize, id: RequestId, answer: Answer) {
        let Some(operator) = self.0.get_mut(&client) else { return };
        let Some(attempt) = operator.in_flight.remove(&id).filter(Attempt::is_awaited) else {
            return;
        };
        attempt.finish(answer);
        operator.poll(cx, client);

        // The requests that were just sent still arrive.
        if operator.command.is_some() && !cx.is_ending() && cx.chance(1, 60) {
            cx.count("movers killed");
            operator.command = None;
            let pause = 1 + cx.draw_delay(1_000 * MILLIS);
            cx.plan_work(client, pause);
        }
    }

    pub fn have_recovered(&mut self, cx: &mut Cx, waited: u64) -> bool {
        let unfinished = cx.latest_metadata().moves().iter().next().cloned();
        if unfinished.is_some() {
            self.0.keys().for_each(|client| cx.plan_work(*client, MILLIS));
        }
        if let Some(unfinished) = unfinished.as_ref().filter(|_| waited > FINISH) {
            cx.violated(Violation::new("I14", format!("a move does not end: {unfinished:?}")));
        }
        unfinished.is_none() && self.0.values().all(|operator| operator.command.is_none())
    }
}

impl Operator {
    fn poll(&mut self, cx: &mut Cx, client: usize) {
        let Some(Command(future)) = &mut self.command else { return };
        let mut context = Context::from_waker(Waker::noop());
        let polled = self.driver.enter(cx, || future.as_mut().poll(&mut context));

        for attempt in self.driver.take_unsent() {
            cx.line(|| format!("mover {client} asks {:.300}", format!("{:?}", attempt.request)));
            let id = cx.with_client(client, |engine, now, effects| {
                let deadline = now.monotonic.after(attempt.timeout.as_nanos() as u64);
                engine.request(now, attempt.request.clone(), deadline, effects)
            });
            self.in_flight.insert(id, attempt);
        }

        if let Poll::Ready(result) = polled {
            cx.line(|| format!("mover {client} ends with {result:?}"));
            if let Err(error) = &result
                && error.code() == Some(ErrorCode::InvalidBatch)
            {
                cx.violated(Violation::new("I39", format!("a lane refuses a chunk: {error}")));
            }
            cx.count(result.unwrap_or("move commands failed"));
            self.command = None;
            let pause = 1 + cx.below(cx.plan().end / 20);
            cx.plan_work(client, pause);
        }
    }
}

/// Returns `None` if the run is ending and no move is left.
fn draw_command(cx: &mut Cx, driver: SimDriver) -> Option<Command> {
    let count = cx.latest_metadata().moves().iter().len() as u64;
    if count == 0 && cx.is_ending() {
        return None;
    }
    if count == 0 || count < 3 && !cx.is_ending() && cx.chance(1, 4) {
        let plan = draw_plan(cx);
        return Some(Command(Box::pin(plan_and_run(driver, plan))));
    }

    let index = cx.below(count) as usize;
    let id = cx.latest_metadata().moves().iter().nth(index)?.id;
    Some(match cx.chance(1, 8) {
        true => Command(Box::pin(cancel(driver, id))),
        false => Command(Box::pin(run(driver, id))),
    })
}

fn draw_plan(cx: &mut Cx) -> MovePlan {
    let state = cx.latest_metadata().clone();
    let names = state.topics().values().map(|topic| topic.name.to_string());
    let names: Vec<String> = names.filter(|name| !name.starts_with("__")).collect();
    let name = names.get(cx.below(names.len().max(1) as u64) as usize).cloned();
    let topics: Vec<String> = match name.as_deref() {
        // Atomic writes combine these two.
        Some(PLAIN | KEYED) => vec![PLAIN.into(), KEYED.into()],
        name => vec![name.unwrap_or(PLAIN).into()],
    };

    let count = state.topic(&topics[0]).map_or(1, |topic| topic.settings.partitions);
    let partitions = Vec::from_iter(cx.chance(3, 4).then(|| cx.below(count.into()) as u32));
    let plan = MovePlan { topics, partitions, ..MovePlan::default() };
    match cx.below(4) {
        0 if cx.plan().has_pools => MovePlan { pool: TOPIC_POOL.into(), ..plan },
        1 if cx.plan().has_pools => plan,
        _ => MovePlan { lane: LaneId(1 + cx.below(state.lanes().len() as u64) as u32), ..plan },
    }
}

async fn plan_and_run(driver: SimDriver, plan: MovePlan) -> Result<&'static str, Error> {
    let AdminReply::Call(AdminAnswer::MovePlan(planned)) =
        driver.request(AdminRequest::call(plan), PATIENCE).await?
    else {
        unreachable!("the engine checks the kind of a reply")
    };
    match planned.moves.first() {
        Some(first) => run(driver, first.id).await,
        None => Ok("move plans with nothing to do"),
    }
}

async fn run(driver: SimDriver, id: u64) -> Result<&'static str, Error> {
    let list = AdminRequest::call(MoveList { id, topic: String::new() });
    let AdminReply::Call(AdminAnswer::MoveList(mut listed)) =
        driver.request(list, PATIENCE).await?
    else {
        unreachable!("the engine checks the kind of a reply")
    };
    let Some(unfinished) = listed.moves.pop() else { return Ok("moves ended by someone else") };

    let rate = (256 << 10) << (driver.random() % 10);
    match Mover::new(&driver, unfinished, Some(rate)).run(|_| {}).await {
        Ok(MoveOutcome::Moved) => Ok("moves completed"),
        Ok(MoveOutcome::Canceled) => Ok("moves ended by someone else"),
        Ok(MoveOutcome::Blocked(_) | MoveOutcome::Stalled) => Ok("moves left unfinished"),
        // This is the error's advice.
        Err(error) if error.code() == Some(ErrorCode::RangeCorrupt) => cancel(driver, id).await,
        Err(error) => Err(error),
    }
}

async fn cancel(driver: SimDriver, id: u64) -> Result<&'static str, Error> {
    let request = MoveAdvance { id, action: MoveAction::Cancel, ..MoveAdvance::default() };
    driver.request(AdminRequest::call(request), PATIENCE).await.map(|_| "moves canceled")
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Command")
    }
}
