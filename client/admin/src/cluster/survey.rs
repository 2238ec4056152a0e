//! Queries the health of all brokers, and merges the responses into one consistent report.
//!
//! A broker cannot distinguish a dead peer from a network partition. A client can, because it knows that every broker
//! that responds to it is running.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Duration;

use corelog::BrokerId;
use corelog::cluster::{Finding, HealthReply, Peer, Severity};

use crate::place::wall_ms;
use crate::units::listed;
use crate::{Result, Session};

/// Timeout for the other brokers' responses.
const PATIENCE: Duration = Duration::from_secs(2);
/// Brokers evaluate their health once a second, so after this time they will have noticed a peer that has just started.
pub const EVALUATION: Duration = Duration::from_millis(1_500);

const CUT_OFF: &str = "broker_cut_off";
/// Problems whose advice is to start or replace the affected broker.
const TAKEN_FOR_DEAD: [&str; 2] = ["broker_unreachable", "replica_missing"];

/// The cluster's health, based on the responses of all brokers.
pub struct Survey {
    /// The response of the best-connected broker, corrected using the other brokers' responses.
    pub health: HealthReply,
    /// The address at which the best-connected broker responded. `None` if that broker was the first one queried.
    pub address: Option<String>,
    /// Brokers that did not respond.
    pub silent: Vec<BrokerId>,
}

struct Answer {
    health: HealthReply,
    /// The address that was queried. `None` for the first response, which may have come through any of the configured
    /// addresses.
    address: Option<String>,
}

/// For each responding broker, the other responding brokers that have no contact with that broker.
type Cuts = BTreeMap<BrokerId, BTreeSet<BrokerId>>;

/// `configured` is the comma-separated list of addresses that the user gave.
pub fn survey(session: &Session, configured: &str) -> Result<Survey> {
    let mut answers = ask_all(session, configured)?;
    if !cuts(&answers).is_empty() || !hidden(&answers).is_empty() {
        thread::sleep(EVALUATION);
        answers = ask_all(session, configured)?;
    }
    Ok(combine(&answers))
}

/// Returns at least one response, and at most one per broker.
fn ask_all(session: &Session, configured: &str) -> Result<Vec<Answer>> {
    let first = session.admin.health()?;
    let mut addresses: BTreeSet<&str> = first.peers.iter().map(|peer| &*peer.address).collect();
    if !first.peers.is_empty() && configured.contains(',') {
        // Try the configured addresses too, because they are the only ones that work if the brokers are behind
        // forwarded ports.
        addresses.extend(configured.split(',').map(str::trim));
    }
    let others: Vec<Answer> = thread::scope(|scope| {
        let asking: Vec<_> =
            addresses.iter().map(|address| scope.spawn(|| ask(session, address))).collect();
        asking.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect()
    });
    Ok(of_one_cluster(first, others))
}

/// Keeps one response from each of the first broker's peers. A response can come from another cluster if a restored
/// broker is running at a peer's address. Such a response is reported as a problem instead.
fn of_one_cluster(mut first: HealthReply, mut others: Vec<Answer>) -> Vec<Answer> {
    let is_foreign = |answer: &mut Answer| {
        let (own, other) = (&first.cluster, &answer.health.cluster);
        !own.is_empty() && !other.is_empty() && own != other
    };
    let foreign: Vec<Finding> = others.extract_if(.., is_foreign).map(foreign_finding).collect();
    for health in others.iter_mut().map(|answer| &mut answer.health).chain([&mut first]) {
        health.findings.splice(0..0, foreign.iter().cloned());
    }

    let mut expected: BTreeSet<BrokerId> = first.peers.iter().map(|peer| peer.broker).collect();
    let mut answers = vec![Answer { health: first, address: None }];
    answers.extend(others.into_iter().filter(|answer| expected.remove(&answer.health.broker)));
    answers
}

fn foreign_finding(Answer { health, address }: Answer) -> Finding {
    let address = address.unwrap_or_default();
    Finding {
        condition: "broker_not_answering".into(),
        severity: Severity::Degraded,
        summary: format!("the broker at {address} belongs to another cluster, {}", health.cluster),
        advice: "if that cluster has replaced this one, stop the old brokers, since clients can \
            reach both; otherwise correct that broker's `cluster.id`"
            .into(),
        since_ms: wall_ms(),
        subject: address,
    }
}

fn ask(session: &Session, address: &str) -> Option<Answer> {
    let health = session.admin_at(address, session.timeout.min(PATIENCE)).ok()?.health().ok()?;
    Some(Answer { health, address: Some(address.into()) })
}

fn cuts(answers: &[Answer]) -> Cuts {
    let mut cuts = Cuts::new();
    for Answer { health, .. } in answers {
        for peer in health.peers.iter().filter(|peer| !peer.is_reachable) {
            if has_answered(answers, peer.broker) {
                cuts.entry(health.broker).or_default().insert(peer.broker);
                cuts.entry(peer.broker).or_default().insert(health.broker);
            }
        }
    }
    cuts
}

/// The brokers that did not respond, even though all responding brokers are in contact with them.
fn hidden(answers: &[Answer]) -> Vec<&Peer> {
    let peers = || answers.iter().flat_map(|answer| &answer.health.peers);
    let is_running = |id| peers().filter(|peer| peer.broker == id).all(|peer| peer.is_reachable);
    let of_first = answers.iter().take(1).flat_map(|answer| &answer.health.peers);
    of_first.filter(|peer| !has_answered(answers, peer.broker) && is_running(peer.broker)).collect()
}

fn hidden_finding(Peer { broker, address, .. }: &Peer) -> Finding {
    Finding {
        condition: "broker_not_answering".into(),
        severity: Severity::Degraded,
        summary: format!(
            "broker {broker} ({address}) runs, but does not answer here: clients on this host cannot \
             use the partitions that it leads"
        ),
        advice: "check the network and the firewalls from here to that address, and the broker's \
            `cluster.advertise`"
            .into(),
        since_ms: wall_ms(),
        subject: broker.to_string(),
    }
}

fn has_answered(answers: &[Answer], broker: BrokerId) -> bool {
    answers.iter().any(|answer| answer.health.broker == broker)
}

fn is_cut_off(health: &HealthReply) -> bool {
    health.findings.iter().any(|finding| finding.condition == CUT_OFF)
}

/// The problem that a broker reports if it has not joined the other brokers since startup, or no longer follows them.
fn not_ready(health: &HealthReply) -> Option<&Finding> {
    not_ready_finding_about(health, health.broker)
}

fn not_ready_finding_about(health: &HealthReply, broker: BrokerId) -> Option<&Finding> {
    let subject = broker.to_string();
    let mut findings = health.findings.iter();
    findings.find(|finding| finding.condition == "broker_not_ready" && finding.subject == subject)
}

fn combine(answers: &[Answer]) -> Survey {
    let isolation = |answer: &&Answer| {
        (
            is_cut_off(&answer.health),
            not_ready(&answer.health).is_some(),
            answer.health.peers.iter().filter(|peer| !peer.is_reachable).count(),
        )
    };
    let best = answers.iter().min_by_key(isolation).expect("the first broker has answered");
    let mut health = best.health.clone();
    let peers = health.peers.iter().map(|peer| peer.broker);
    let silent: Vec<BrokerId> = peers.filter(|peer| !has_answered(answers, *peer)).collect();
    let mut cuts = cuts(answers);
    let is_about_cut_broker =
        |finding: &Finding| cuts.keys().any(|broker| broker.to_string() == finding.subject);
    health.findings.retain(|finding| {
        !(TAKEN_FOR_DEAD.contains(&&*finding.condition) && is_about_cut_broker(finding))
    });

    // If an unreachable broker is reported as not ready, it is waiting with an empty data directory, so the network is
    // not at fault.
    for peer in health.peers.iter().filter(|peer| !peer.is_reachable) {
        if not_ready_finding_about(&health, peer.broker).is_some() {
            cuts.remove(&peer.broker);
            cuts.values_mut().for_each(|others| _ = others.remove(&peer.broker));
        }
    }

    let mut added = cut_findings(answers, cuts);
    added.extend(hidden(answers).into_iter().map(hidden_finding));
    // Even the best-connected broker has no quorum, and the unresponsive brokers are too few to form one.
    if is_cut_off(&health) && silent.len() < answers.len() {
        let position = health.findings.iter().position(|finding| finding.condition == CUT_OFF);
        added.extend(position.map(|position| Finding {
            condition: "quorum_lost".into(),
            summary: "no broker has contact with a majority: writes are not acknowledged".into(),
            advice:
                "check the network between the brokers, and the hosts that do not answer".into(),
            ..health.findings.remove(position)
        }));
    }
    // Insert the new problems first, so that within each severity a cause is listed before its consequences.
    health.findings.splice(0..0, added);
    health.findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    Survey { health, address: best.address.clone(), silent }
}

/// Reports each broken link once, under whichever of its two brokers has more broken links.
fn cut_findings(answers: &[Answer], mut cuts: Cuts) -> Vec<Finding> {
    let mut findings = Vec::new();
    while let Some((&broker, others)) = cuts.iter().rev().max_by_key(|(_, others)| others.len())
        && !others.is_empty()
    {
        let all = || answers.iter().map(|answer| &answer.health);
        let peer = all().flat_map(|health| &health.peers).find(|peer| peer.broker == broker);
        let address = peer.map_or(String::new(), |peer| format!(" ({})", peer.address));
        let subject = broker.to_string();
        let about_it =
            all().flat_map(|health| &health.findings).filter(|finding| finding.subject == subject);
        let advice = match all().filter(|health| health.broker == broker).find_map(not_ready) {
            // Only the rejected broker itself knows why the other brokers reject it.
            Some(own) => format!("{}. Otherwise check the network", own.advice),
            None => "check the network and the firewalls between these brokers; none of them \
                needs to be replaced"
                .into(),
        };
        findings.push(Finding {
            condition: CUT_OFF.into(),
            severity: Severity::Degraded,
            summary: format!(
                "broker {broker}{address} runs, but is cut off from {}",
                listed("broker", others)
            ),
            advice,
            since_ms: about_it.map(|finding| finding.since_ms).min().unwrap_or_else(wall_ms),
            subject,
        });
        cuts.remove(&broker);
        cuts.values_mut().for_each(|others| _ = others.remove(&broker));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the response of a broker in a three-broker cluster. The response lists the problems that the broker
    /// reports when it cannot reach these peers.
    fn answer(broker: u32, unreachable: &[u32]) -> Answer {
        let finding = |condition: &str, severity, subject: u32| Finding {
            condition: condition.into(),
            severity,
            subject: subject.to_string(),
            ..Finding::default()
        };
        let findings = match *unreachable {
            [] => vec![],
            [peer] => {
                TAKEN_FOR_DEAD.map(|condition| finding(condition, Severity::Degraded, peer)).into()
            }
            _ => vec![finding(CUT_OFF, Severity::Critical, broker)],
        };
        let peer = |id| Peer {
            broker: BrokerId(id),
            address: format!("host{id}"),
            is_reachable: !unreachable.contains(&id),
        };
        let peers = (1..=3).filter(|id| *id != broker).map(peer).collect();
        Answer {
            health: HealthReply {
                topic_loads: None,
                bucket: None,
                uneven_load: String::new(),
                cluster: "old".into(),
                broker: BrokerId(broker),
                findings,
                peers,
            },
            address: None,
        }
    }

    #[test]
    fn restored_broker_at_an_old_address_hides_no_finding_of_the_old_cluster() {
        let health =
            HealthReply { cluster: "new".into(), peers: Vec::new(), ..answer(1, &[]).health };
        let restored = Answer { health, address: Some("host1".into()) };
        let first = answer(2, &[1]).health;

        let answers = of_one_cluster(first.clone(), vec![restored, answer(3, &[1])]);
        let findings = combine(&answers).health.findings;
        assert_eq!(findings[0].summary, "the broker at host1 belongs to another cluster, new");
        assert_eq!(findings[1..], first.findings);
    }

    #[test]
    fn broker_that_answers_is_cut_off_and_not_taken_for_dead() {
        let health = combine(&[answer(1, &[2, 3]), answer(2, &[1]), answer(3, &[1])]).health;
        assert_eq!(
            health.headline(),
            "degraded: broker 1 (host1) runs, but is cut off from brokers 2, 3"
        );
        assert_eq!(health.broker, BrokerId(2));

        let health = combine(&[answer(3, &[]), answer(1, &[2]), answer(2, &[1])]).health;
        assert_eq!(
            health.headline(),
            "degraded: broker 1 (host1) runs, but is cut off from broker 2"
        );
    }

    #[test]
    fn broker_that_the_cluster_has_not_admitted_says_why() {
        let mut refused = answer(1, &[]);
        let condition = "broker_not_ready".into();
        refused.health.findings.push(Finding {
            condition,
            subject: "1".into(),
            advice: "put the former disk back".into(),
            ..Finding::default()
        });
        let health = combine(&[refused, answer(2, &[1]), answer(3, &[1])]).health;
        assert_eq!(health.broker, BrokerId(2));
        assert!(health.findings[0].advice.starts_with("put the former disk back"), "{health:?}");
    }

    #[test]
    fn brokers_that_wait_with_empty_directories_are_no_network_cut() {
        let waits = |broker: u32| Finding {
            condition: "broker_not_ready".into(),
            subject: broker.to_string(),
            ..Finding::default()
        };
        let mut answers = [answer(1, &[2, 3]), answer(2, &[]), answer(3, &[])];
        answers[0].health.findings = vec![waits(2), waits(3)];
        answers[1].health.findings = vec![waits(2)];
        answers[2].health.findings = vec![waits(3)];

        assert_eq!(combine(&answers).health.findings, [waits(2), waits(3)]);
    }

    #[test]
    fn running_broker_that_does_not_answer_this_client_is_a_finding() {
        let health = combine(&[answer(1, &[]), answer(2, &[])]).health;
        let headline = health.headline();
        assert!(
            headline.starts_with("degraded: broker 3 (host3) runs, but does not"),
            "{headline}"
        );
    }

    #[test]
    fn broker_that_does_not_answer_keeps_the_findings_about_it() {
        let first = answer(1, &[3]);
        let expected = first.health.clone();
        let survey = combine(&[first, answer(2, &[3])]);
        assert_eq!((survey.health, survey.silent), (expected, vec![BrokerId(3)]));
    }

    #[test]
    fn quorum_is_lost_only_if_a_majority_answers_and_all_are_cut_off() {
        let health = combine(&[answer(1, &[2, 3]), answer(2, &[1, 3])]).health;
        let conditions: Vec<&str> =
            health.findings.iter().map(|finding| &*finding.condition).collect();
        assert_eq!((health.state(), conditions), ("critical", vec!["quorum_lost", CUT_OFF]));

        let health = combine(&[answer(1, &[2, 3])]).health;
        assert_eq!((health.state(), &*health.findings[0].condition), ("critical", CUT_OFF));
    }
}
