//! Runs one seed or many.

use corelog_base::planted::{self, Bug};

use super::plan::{Plan, Theme, length_default};
use super::{Outcome, World};
use crate::trace::Violation;

/// Planted bugs that a three-broker cluster exposes within a few seeds.
pub const CLUSTER_BUGS: &[Bug] = &[
    Bug::MinorityCommits,
    Bug::LeaderResumes,
    Bug::AckBeforeLogComparison,
    Bug::CheckpointForgetsTail,
    Bug::UncommittedServed,
    Bug::AckBeforeFlush,
    Bug::DuplicateAppended,
];

/// Planted bugs that the Kafka clients expose within a few seeds.
pub const KAFKA_BUGS: &[Bug] =
    &[Bug::KafkaAnswersOutOfOrder, Bug::LowerKafkaCommitIgnored, Bug::LookupByAppendTime];

/// Runs a plan to its end or its first violation.
pub fn run_plan(plan: Plan, bug: Bug, keep_lines: bool) -> Outcome {
    planted::with(bug, || World::new(plan, keep_lines).run())
}

/// Runs a seed with the default length.
pub fn run_seed(seed: u64, brokers: usize, bug: Bug, keep_lines: bool) -> Outcome {
    run_plan(Plan::draw(seed, brokers, length_default(brokers)), bug, keep_lines)
}

/// Returns the theme in which a single broker can trigger a bug, if other themes rarely do.
fn theme_for(bug: Bug) -> Option<Theme> {
    match bug {
        Bug::BudgetIgnored | Bug::AccountsShareOneBound | Bug::RefusalDropped => Some(Theme::Flood),
        Bug::ValueTakenForWriteGroup => Some(Theme::Recycling),
        Bug::CorruptionTruncated => Some(Theme::Medium),
        _ => None,
    }
}

/// Returns how many seeds, starting at `first`, it takes to catch a planted bug. Tries at most `bound` seeds.
///
/// If the bug needs a particular theme, seeds of other themes are skipped and not counted.
pub fn seeds_until_caught(
    bug: Bug,
    brokers: usize,
    first: u64,
    bound: u64,
) -> Option<(u64, Violation)> {
    let draw = if Bug::GROWTH.contains(&bug) { Plan::growth } else { Plan::draw };
    let draw = if Bug::HEALING.contains(&bug) { Plan::healing } else { draw };
    let draw = if bug == Bug::EmptyDiskVotes { Plan::empty_disk } else { draw };

    let theme = theme_for(bug).filter(|_| brokers == 1);
    let plans = (first..).map(|seed| draw(seed, brokers, length_default(brokers)));
    let plans = plans.filter(|plan| theme.is_none_or(|theme| plan.theme == theme));

    (1..=bound).zip(plans).find_map(|(count, plan)| {
        let plan = if Bug::GROUPS.contains(&bug) { plan.with_groups() } else { plan };
        let plan = if Bug::QUEUES.contains(&bug) { plan.with_queues() } else { plan };
        let plan = if KAFKA_BUGS.contains(&bug) { plan.with_kafka() } else { plan };
        let plan = if Bug::OUTCOMES.contains(&bug) { plan.with_deadlines() } else { plan };
        let plan = if Bug::POOLS.contains(&bug) { plan.with_pools() } else { plan };
        let plan = if Bug::FORGER.contains(&bug) { plan.with_forger() } else { plan };
        let plan = if Bug::MOVES.contains(&bug) { plan.with_moves() } else { plan };
        let is_transactional = Bug::TRANSACTIONS.contains(&bug)
            || matches!(bug, Bug::RetryForgetsLostAnswer | Bug::AbortedRecordsMoved);
        let plan = if is_transactional { plan.with_transactions() } else { plan };
        let is_shared = Bug::SHARE_GROUPS.contains(&bug);
        let plan = if is_shared { plan.with_queues().with_kafka() } else { plan };
        let plan = if Bug::ACCESS.contains(&bug) { plan.with_security() } else { plan };
        let outcome = run_plan(plan.clone(), bug, false);
        // A violation that also occurs without the bug is not evidence of the bug.
        let sign = outcome.violation?;
        let sound = run_plan(plan, Bug::None, false);
        sound.violation.is_none().then_some((count, sign))
    })
}
