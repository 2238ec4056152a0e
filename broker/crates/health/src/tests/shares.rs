//! Tests the path from a ledger on broker 2, through its report, to the problems that broker 1 reports.

use corelog_base::account::{Account, Charge, Ledger, Use};
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::Finding;

use super::Rig;
use crate::Reporter;
use crate::observation::Observation;
use crate::shares::{Resource, ResourceUse};

const MIB: usize = 1 << 20;

struct Scene {
    rig: Rig,
    reporter: Reporter,
    resource: Resource,
    /// Has 96 MiB, of which a lone account gets 63 MiB.
    ledger: Ledger,
    refusals: u64,
}

impl Scene {
    fn new(resource: Resource) -> Self {
        Self {
            rig: Rig::new(3, 3),
            reporter: Reporter::default(),
            resource,
            ledger: Ledger::new(96 * MIB),
            refusals: 0,
        }
    }

    fn charge(&self, host: u8, client_id: &str, purpose: Use, amount: usize) -> Charge {
        let mut charge =
            self.ledger.charge(&Account::of_client([10, 0, 0, host].into(), client_id), purpose);
        charge.set(amount);
        charge
    }

    /// Charges 2,000 accounts that share one address.
    fn crowd(&self, host: u8, amount: usize) -> Vec<Charge> {
        let name = |number: u32| format!("{number:b}").replace('0', "x").replace('1', "y");
        (0..2_000).map(|number| self.charge(host, &name(number), Use::Groups, amount)).collect()
    }

    fn finding_after(&mut self, seconds: u64) -> Option<Finding> {
        for _ in 0..seconds {
            let resources =
                vec![ResourceUse::of(ShardId(0), self.resource, &self.ledger, self.refusals)];
            let observation = Observation { resources, ..Observation::default() };
            self.rig.reports[1].shortages =
                self.reporter.report(&self.rig.facts, vec![observation]).shortages;
            self.rig.after(1);
        }
        self.rig.evaluator.reply().findings.pop()
    }
}

#[test]
fn account_is_named_before_its_groups_are_refused_and_the_finding_does_not_flap() {
    let mut scene = Scene::new(Resource::Stored);
    let mut groups = scene.charge(7, "pod-17", Use::Groups, 50 * MIB);
    assert_eq!(scene.finding_after(30), None);

    groups.set(51 * MIB);
    let finding = scene.finding_after(1).unwrap();
    assert!(groups.room() > 10 * MIB);
    assert_eq!(
        finding.summary,
        "account \"pod-*@10.0.0.7\" uses 80 % of its share of the memory for groups, queues and transactions on \
         shard 0 of broker 2: 51.0 MiB, mostly groups; all accounts have 51.0 MiB of 96.0 MiB"
    );
    assert!(finding.advice.contains("`corelog clients 'pod-*@10.0.0.7'`"), "{finding:?}");
    assert!(
        finding.advice.contains("group prune --idle 1h --account 'pod-*@10.0.0.7' --dry-run`"),
        "{finding:?}"
    );

    groups.set(46 * MIB);
    assert!(scene.finding_after(30).is_some());
    groups.set(40 * MIB);
    assert_eq!(scene.finding_after(1), None);
    assert_eq!(scene.rig.changes, 2, "one log line at the beginning, and one at the end");
}

#[test]
fn full_share_of_requests_is_a_finding_only_while_they_stand_still_or_are_refused() {
    let mut scene = Scene::new(Resource::Borrowed);
    let mut requests = scene.charge(7, "loader", Use::Requests, 63 * MIB);
    let mut flow_for = |scene: &mut Scene, seconds| {
        for _ in 0..seconds {
            requests.set(33 * MIB);
            requests.set(63 * MIB);
            scene.finding_after(1);
        }
    };
    flow_for(&mut scene, 60);
    assert_eq!(scene.rig.changes, 0);

    assert!(scene.finding_after(20).unwrap().summary.contains("loader@10.0.0.7"));
    flow_for(&mut scene, 20);
    assert_eq!(scene.rig.changes, 2);

    scene.refusals += 1;
    flow_for(&mut scene, 10);
    assert_eq!(scene.rig.changes, 3);
}

#[test]
fn burst_of_connections_is_no_finding() {
    let mut scene = Scene { ledger: Ledger::new(1_000), ..Scene::new(Resource::Connections) };
    let _connections = scene.charge(7, "web", Use::Connections, 600);

    assert_eq!(scene.finding_after(10), None);
    assert!(scene.finding_after(1).unwrap().advice.contains("network.connections_max"));
}

#[test]
fn large_account_is_found_behind_thousands_of_small_ones() {
    let mut scene = Scene::new(Resource::Stored);
    let _crowd = scene.crowd(1, 1_000);
    let mut queues = scene.charge(9, "mailer", Use::Queues, 0);

    for _ in 0..2 {
        queues.set(60 * MIB);
        assert!(scene.finding_after(1).unwrap().summary.contains("mailer@10.0.0.9"));
        queues.set(1);
        assert_eq!(scene.finding_after(1), None);
    }
}

#[test]
fn address_is_named_if_its_many_client_ids_fill_the_ledger() {
    let mut scene = Scene::new(Resource::Stored);
    let _bystander = scene.charge(1, "billing", Use::Groups, MIB);
    let _crowd = scene.crowd(9, 36_000);

    assert!(scene.finding_after(1).unwrap().summary.starts_with("many client ids at 10.0.0.9"));
}

#[test]
fn client_id_cannot_put_a_command_into_the_advice() {
    let mut scene = Scene::new(Resource::Stored);
    let _groups = scene.charge(7, "x';reboot;'", Use::Groups, 60 * MIB);

    assert!(!scene.finding_after(1).unwrap().advice.contains("reboot"));
}
