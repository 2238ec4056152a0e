//! Finds brokers that lack a listener that other brokers have. Clients that use this listener may be unable to reach
//! such a broker's partitions.

use std::collections::BTreeSet;

use corelog_controller::BrokerRecord;
use corelog_controller::listeners::Listeners;

use super::Condition;
use super::evaluation::Evaluation;
use super::report::Membership;

pub fn apply(cx: &mut Evaluation<'_>) {
    let facts = cx.facts;
    let state = facts.view.state();
    if facts.membership != Membership::Member || state.brokers().nth(1).is_none() {
        return;
    }

    let all: BTreeSet<String> = state.brokers().flat_map(listeners_of).collect();
    for broker in state.brokers() {
        let own = listeners_of(broker);
        let missing: Vec<&str> = all.difference(&own).map(String::as_str).collect();
        if missing.is_empty() {
            continue;
        }
        let summary = format!(
            "{} lacks {}, which other brokers have: those clients may not reach its partitions",
            cx.broker(broker.id),
            missing.join(" and ")
        );
        let advice = "give all brokers listeners with the same names, and restart that broker";
        cx.add(Condition::ListenerMissing, broker.id, summary, advice);
    }
}

/// A broker's listeners, named as they appear in its settings.
fn listeners_of(broker: &BrokerRecord) -> BTreeSet<String> {
    let Listeners { native, kafka } = &broker.options.listeners;
    let native = native.keys().map(|name| format!("{name:?} in `listeners`"));
    let kafka = kafka.keys().map(|name| format!("{name:?} in `kafka.listeners`"));
    let main = broker.kafka.as_ref().map(|_| "`kafka.listen`".to_owned());
    native.chain(kafka).chain(main).collect()
}
