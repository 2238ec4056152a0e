//! Tests users, roles and ACL rules in the metadata: their native requests, the first admin, and waiting for other
//! brokers.

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Membership, Operation, Pattern, Principal, ResourceKind, Rule};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::{
    ACCESS_EDITS_MAX, AccessChange, AccessChangeReply, AccessDecision, AccessDescribe,
    AccessDescribeReply, AccessEdit, AccessQuestion, AccessSubject, PasswordVerifier,
};
use corelog_protocol::scram::Mechanism;
use corelog_sim::cluster::{Cluster, number};

use super::world::{ADMIN, Client, Frame, World, security, verifier};

const MOMENT: Nanos = Nanos::from_millis(200);
const SECONDS: Nanos = Nanos::from_secs(3);

fn shop() -> Principal {
    Principal::user("shop").unwrap()
}

fn rule(topic: &str) -> Rule {
    Rule::allow(shop(), Operation::Write, ResourceKind::Topic, Pattern::from_text(topic))
}

fn create_user(name: &str) -> AccessEdit {
    let verifiers = Mechanism::ALL
        .map(|mechanism| PasswordVerifier { mechanism, verifier: verifier(mechanism) });
    AccessEdit::CreateUser { name: name.into(), verifiers: verifiers.into() }
}

fn delete_user(name: &str) -> AccessEdit {
    AccessEdit::DeleteUser { name: name.into() }
}

fn describe(
    world: &mut World,
    client: Client,
    subject: AccessSubject,
    skip: usize,
) -> AccessDescribeReply {
    let frame = world.call(client, 3, &AccessDescribe { subject, skip: skip as u32 });
    assert_eq!(frame.kind, FrameKind::AccessDescribeReply, "{:?}", frame.error());
    AccessDescribeReply::decode(&frame.control).unwrap()
}

fn user_names(world: &mut World) -> Vec<String> {
    let client = world.superuser(0);
    describe(world, client, AccessSubject::Users, 0)
        .users
        .into_iter()
        .map(|user| user.name)
        .collect()
}

/// The brokers that a confirmed change has not reached, or the code of a refusal.
fn brokers_behind(frame: &Frame) -> Result<Vec<BrokerId>, ErrorCode> {
    match frame.kind {
        FrameKind::AccessChangeReply => {
            Ok(AccessChangeReply::decode(&frame.control).unwrap().brokers_behind)
        }
        _ => Err(frame.error().code),
    }
}

#[test]
fn broker_without_a_key_has_no_users() {
    let mut world = World::new(1);
    let client = world.client(0);
    let frame = world.call(client, 1, &AccessChange { edits: vec![create_user("shop")] });
    assert_eq!(frame.error().code, ErrorCode::SecurityDisabled);
    let frame = world.call(client, 2, &AccessDescribe { subject: AccessSubject::Users, skip: 0 });
    assert_eq!(frame.error().code, ErrorCode::SecurityDisabled);
    assert_eq!(world.nodes[0].shard.view().security_version(), 0);
}

#[test]
fn restart_keeps_users_and_does_not_bring_back_the_first_admin() {
    let mut world = World::secured(2);
    assert_eq!(user_names(&mut world), [ADMIN]);
    let admin = AccessEdit::AddMember(Membership::new("admin", shop()).unwrap());
    world.add_user("shop", &[admin, delete_user(ADMIN)]);
    world.crash_and_restart(2);
    assert_eq!(user_names(&mut world), ["shop"]);
}

#[test]
fn refused_change_names_its_reason_and_changes_nothing() {
    let mut world = World::secured(2);
    let client = world.superuser(1);
    let version = world.nodes[0].shard.view().security_version();
    let mut weak =
        PasswordVerifier { mechanism: Mechanism::Sha256, verifier: verifier(Mechanism::Sha256) };
    weak.verifier.iterations = 1;
    for (edit, code) in [
        (create_user(ADMIN), ErrorCode::UserExists),
        (delete_user("nobody"), ErrorCode::UnknownUser),
        (delete_user(ADMIN), ErrorCode::LastAdmin),
        (create_user("CN=shop"), ErrorCode::InvalidConfig),
        (AccessEdit::SetVerifier { name: "shop".into(), verifier: weak }, ErrorCode::InvalidConfig),
        (AccessEdit::AddRule(rule("")), ErrorCode::InvalidConfig),
    ] {
        let edits = vec![AccessEdit::AddRule(rule("orders")), edit];
        assert_eq!(brokers_behind(&world.call(client, 1, &AccessChange { edits })), Err(code));
    }
    assert_eq!(world.nodes[0].shard.view().security_version(), version);
}

#[test]
fn long_list_comes_in_pages_that_fit_into_a_frame() {
    const FRAME_BYTES_MAX: usize = 64 << 10;
    let mut world = World::with(2, |config| {
        config.security = Some(security());
        config.frame_bytes_max = FRAME_BYTES_MAX;
    });
    let principal = Principal::token(&"s".repeat(500)).unwrap();
    let long_rule = |at| Rule { principal: principal.clone(), ..rule(&format!("{at:0249}")) };
    let rules: Vec<Rule> = (0..ACCESS_EDITS_MAX).map(long_rule).collect();
    for chunk in rules.chunks(32) {
        world.change_access(&chunk.iter().cloned().map(AccessEdit::AddRule).collect::<Vec<_>>());
    }
    let client = world.superuser(1);
    let (mut listed, mut more) = (Vec::new(), true);
    while more {
        let request = AccessDescribe { subject: AccessSubject::Rules, skip: listed.len() as u32 };
        let frame = world.call(client, 3, &request);
        assert!(frame.control.len() <= FRAME_BYTES_MAX);
        let page = AccessDescribeReply::decode(&frame.control).unwrap();
        listed.extend(page.rules);
        more = page.more;
    }
    assert_eq!(listed, rules);
}

#[test]
fn lists_and_explanation_show_a_change_at_once() {
    let mut world = World::secured(2);
    let membership = Membership::new("billing", shop()).unwrap();
    let of_role = Rule { principal: membership.role.clone(), ..rule("orders*") };
    world.add_user(
        "shop",
        &[AccessEdit::AddMember(membership.clone()), AccessEdit::AddRule(of_role.clone())],
    );
    let client = world.superuser(1);
    assert!(
        describe(&mut world, client, AccessSubject::Memberships, 0)
            .memberships
            .contains(&membership)
    );
    let users = describe(&mut world, client, AccessSubject::User("shop".into()), 0).users;
    assert_eq!((users.len(), &users[0].passwords[1].salt), (1, &verifier(Mechanism::Sha512).salt));
    for (name, expected) in
        [("orders.eu", AccessDecision::Rule(of_role)), ("other", AccessDecision::NoRule)]
    {
        let question = AccessQuestion {
            principal: shop(),
            host: [10, 0, 0, 1].into(),
            operation: Operation::Describe,
            kind: ResourceKind::Topic,
            name: name.into(),
        };
        assert_eq!(
            describe(&mut world, client, AccessSubject::Decision(question), 0).decision,
            Some(expected)
        );
    }
}

/// Three brokers with a key. Also returns the controller leader and the two followers.
fn secured_cluster() -> (Cluster, [usize; 3]) {
    let mut cluster = Cluster::with(&[2; 3], |config| {
        config.security = Some(security());
        config.log.lanes_per_shard = 1;
    });
    cluster.pass(SECONDS);
    let leader = cluster.metadata_leader().expect("a leader");
    (cluster, [leader, (leader + 1) % 3, (leader + 2) % 3])
}

fn ask_to_create_shop(cluster: &mut Cluster, broker: usize) -> Client {
    let client = cluster.world(broker).superuser(1);
    cluster.world(broker).ask(client, 7, &AccessChange { edits: vec![create_user("shop")] });
    cluster.pass(MOMENT);
    client
}

fn has_shop(cluster: &mut Cluster, broker: usize) -> bool {
    let nodes = &cluster.world(broker).nodes;
    nodes.iter().all(|node| node.shard.view().access().credentials("shop").is_some())
}

#[test]
fn change_is_answered_only_when_every_broker_has_it() {
    let (mut cluster, [leader, asked, slow]) = secured_cluster();
    // The slow broker still responds to the broker that received the request, but does not hear of the change.
    cluster.cut(leader, slow);
    let client = ask_to_create_shop(&mut cluster, asked);
    assert!(has_shop(&mut cluster, asked) && !has_shop(&mut cluster, slow));
    assert!(cluster.world(asked).take(client).is_empty());
    cluster.heal(leader, slow);
    cluster.pass(MOMENT);
    assert_eq!(brokers_behind(&cluster.world(asked).take_one(client)), Ok(vec![]));
    assert!(has_shop(&mut cluster, slow));
}

#[test]
fn change_names_a_dead_broker_which_gets_it_after_its_restart() {
    let (mut cluster, [leader, _, dead]) = secured_cluster();
    cluster.kill(dead);
    let client = ask_to_create_shop(&mut cluster, leader);
    cluster.pass(SECONDS);
    assert_eq!(brokers_behind(&cluster.world(leader).take_one(client)), Ok(vec![number(dead)]));
    cluster.restart(dead);
    cluster.pass(SECONDS);
    assert!(has_shop(&mut cluster, dead));
}
