//! [`Offloads`]: unpacks costly batches on the shard's helper thread, one at a time. Accounts are scheduled fairly, based on their work on that thread.
//!
//! A handler first tries to process a batch within its step, using [`Cx::batch_effort`]. The handler offloads a copy of
//! the batch only if that budget is exhausted.

use corelog_api::Caller;
use corelog_base::account::{Account, Charge, FairQueue, Use};
use corelog_base::io::jobs::JobId;
use corelog_base::io::task::{Pending, Task};
use corelog_base::limits::SLICE_WORK;
use corelog_protocol::batch::Effort;
use corelog_protocol::ids::{PartitionId, ProducerId};

use super::effect::Effect;
use super::loan::QUIET_BYTES;
use crate::{Cx, LaneIndex};

#[derive(Debug, Default)]
pub struct Offloads {
    waiting: FairQueue<(Task, Offload)>,
    /// The task that the helper thread is running. Its result is the amount of work that the task did.
    running: Option<(Pending<u64>, Offload)>,
}

#[derive(Debug)]
struct Offload {
    owner: TaskOwner,
    /// The charge for the copy of the batch.
    input: Charge,
}

/// The work that resumes when a task finishes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TaskOwner {
    Batch { lane: LaneIndex, partition: PartitionId, caller: Caller, producer: Option<ProducerId> },
    Offsets(JobId),
    Queues(PartitionId),
}

impl Cx<'_> {
    /// The work that a handler may spend on unpacking batches within this step.
    pub fn batch_effort(&self) -> Effort {
        Effort::up_to(self.config.batch_work_max)
    }

    /// Whether an account may add an input of this size. One large queued input is enough to keep the thread busy.
    pub fn may_offload(&self, account: &Account, input_bytes: usize) -> bool {
        let is_short = self.is_memory_short();
        let mut inputs = self.offloads.waiting.items().map(|(_, offload)| &offload.input);
        let is_large = |input: &Charge| input.amount() > QUIET_BYTES;
        if !is_short {
            return input_bytes <= QUIET_BYTES
                || !inputs.any(|input| is_large(input) && input.account() == account);
        }

        // Memory is short, so refuse if the queue has any large input, or any input from this tenant. Other tenants'
        // small inputs are ignored, because processing them all may take hours, and this tenant must not be locked out
        // for that long.
        let tenant = account.tenant();
        let is_own = |input: &Charge| input.amount() > 0 && input.account().tenant() == tenant;
        input_bytes == 0 || !inputs.any(|input| is_large(input) || is_own(input))
    }

    /// Queues a task. The task's input counts against the budget until the task finishes.
    pub fn offload(&mut self, account: &Account, owner: TaskOwner, input_bytes: usize, task: Task) {
        let mut input = self.ledgers.borrowed.charge(account, Use::Requests);
        input.set(input_bytes);
        self.hold(input_bytes);

        self.counters.batches_offloaded += u64::from(input_bytes > 0);
        self.offloads.waiting.push(account, (task, Offload { owner, input }));
        self.start_offload();
    }

    /// Handles `Event::Offloaded`. Returns `None` if the task belonged to a log, which polls for its own result.
    pub fn finish_offload(&mut self) -> Option<(Account, TaskOwner)> {
        let work = self.offloads.running.as_mut().and_then(|(work, _)| work.take())?;
        let (_, Offload { owner, input }) = self.offloads.running.take()?;

        self.release(input.amount());
        self.offloads.waiting.spend(input.account(), work.max(SLICE_WORK));
        self.work.charge_account(self.now.monotonic, input.account(), work);

        self.start_offload();
        Some((input.account().clone(), owner))
    }

    fn start_offload(&mut self) {
        if self.offloads.running.is_none()
            && let Some((_, (task, offload))) = self.offloads.waiting.pop()
        {
            let (task, work) = Task::new(move |_| task.run());
            self.offloads.running = Some((work, offload));
            self.effects.push(Effect::Offload(task));
        }
    }
}
