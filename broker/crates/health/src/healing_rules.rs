//! Health checks for self-healing. They determine whether self-healing will replace an absent broker's replicas, or
//! whether an operator has to act.

use corelog_protocol::message::{HealingState, HealingStatus};

use super::Condition;
use super::evaluation::Evaluation;
use super::wording::duration;

/// Runs after the checks that report unreachable brokers.
pub fn apply(cx: &mut Evaluation<'_>) {
    let Some(healing) = cx.reports().find_map(|(_, report)| report.healing) else { return };
    let lost = healing.replicas_lost;

    // Other checks report a shortage of brokers or a missing quorum.
    let (summary, advice) = match healing.state {
        HealingState::TooManyAbsent => (
            "healing has stopped, because many brokers disappeared at once".into(),
            "check their network and power; if they are permanently lost, run `corelog cluster healing resume`",
        ),
        HealingState::Paused if lost > 0 => (
            format!("healing is paused; lost replicas waiting to be rebuilt: {lost}"),
            "run `corelog cluster healing resume`",
        ),
        HealingState::NoRoom => (
            format!("healing has stopped, because no disk has room; lost replicas: {lost}"),
            "add a disk or a broker, or free space: healing leaves a tenth of each disk free",
        ),
        _ => return add_outlook(cx, healing),
    };
    cx.add(Condition::HealingStopped, "", summary, advice);
}

/// Adds a note to each unreachable-broker problem, saying that self-healing may make a manual command unnecessary.
fn add_outlook(cx: &mut Evaluation<'_>, healing: HealingStatus) {
    let state = cx.facts.view.state();
    let working = cx.reports().filter(|(id, _)| !state.is_draining(*id)).count();
    let replicas = usize::from(state.new_topic_replicas());
    let outlook = match healing.state {
        HealingState::Waiting if replicas >= 3 && working >= replicas => {
            let wait = duration(healing.wait_ms.div_ceil(1_000));
            format!("; healing will automatically start to rebuild absent replicas in {wait}")
        }
        HealingState::Rebuilding => {
            "; healing is rebuilding the lost replicas now: see `corelog cluster healing status`"
                .into()
        }
        _ => return,
    };

    for ((condition, _), finding) in &mut cx.findings {
        if *condition == Condition::BrokerUnreachable {
            finding.advice += &outlook;
        }
    }
}
