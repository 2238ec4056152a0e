use std::collections::BTreeSet;
use std::net::IpAddr;

use AccessEdit::{AddMember, AddRule, RemoveMember, RemoveRule};
use Operation::{AlterConfigs, Describe, DescribeConfigs, Read, Write};
use ResourceKind::{Cluster, Group, Topic};
use corelog_base::codec::DecodeError;
use corelog_base::io::random::Random;
use corelog_base::io::time::Wall;
use corelog_base::limits::{ACCESS_BYTES_MAX, ROLES_PER_MEMBER_MAX};
use corelog_protocol::access::{
    BuiltInRole, CLUSTER_NAME, Operation, Pattern, Permission, ResourceKind,
};
use corelog_protocol::message::{AccessEdit, GROUPS_TOPIC, PasswordVerifier};
use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism, Verifier};

use super::*;
use crate::{Command, Outcome, State};

const NOW: Wall = Wall(1_000_000);
const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

fn verifier(mechanism: Mechanism, salt: u8, key: u8) -> PasswordVerifier {
    let key = vec![key; mechanism.key_bytes()];
    let (salt, iterations) = (vec![salt; 16], ITERATIONS_MIN);
    let verifier = Verifier { salt, iterations, stored_key: key.clone(), server_key: key };
    PasswordVerifier { mechanism, verifier }
}

fn password(salt: u8, key: u8) -> Vec<PasswordVerifier> {
    Mechanism::ALL.map(|mechanism| verifier(mechanism, salt, key)).into()
}

fn user(name: &str) -> Principal {
    Principal::user(name).unwrap()
}

fn create(name: &str) -> AccessEdit {
    AccessEdit::CreateUser { name: name.into(), verifiers: password(1, 1) }
}

fn delete(name: &str) -> AccessEdit {
    AccessEdit::DeleteUser { name: name.into() }
}

fn member(role: &str, name: &str) -> Membership {
    Membership::new(role, user(name)).unwrap()
}

fn allow(name: &str, operation: Operation, pattern: &str) -> Rule {
    Rule::allow(user(name), operation, Topic, Pattern::from_text(pattern))
}

fn deny(name: &str, operation: Operation, pattern: &str) -> Rule {
    Rule::deny(user(name), operation, Topic, Pattern::from_text(pattern))
}

fn first_admin(key: u8) -> Command {
    Command::FirstAdmin { name: "admin".into(), verifiers: password(1, key) }
}

fn secured() -> State {
    let mut state = State::default();
    assert_eq!(state.apply(&first_admin(1)), Outcome::Applied);
    state
}

/// Applies a change from its encoded form, as a follower does.
fn change(state: &mut State, edits: &[AccessEdit]) -> Result<(), AccessError> {
    let before = state.access().clone();
    let command = Command::Access { now: NOW, edits: edits.to_vec() };
    match state.apply(&Command::decode(&command.encode()).unwrap()) {
        Outcome::Applied => {
            assert!(state.security_version() > before.version());
            Ok(())
        }
        Outcome::AccessRefused(error) => {
            assert!(*state.access() == before, "a refused change leaves nothing behind");
            Err(error)
        }
        other => panic!("{other:?}"),
    }
}

/// Returns the first byte of the key in each credential that is accepted for the user `shop`.
fn accepted_keys(state: &State, mechanism: Mechanism, now: Wall) -> Vec<u8> {
    let accepted = state.access().credentials("shop").unwrap().accepted(mechanism, now);
    accepted.map(|credential| credential.verifier.stored_key[0]).collect()
}

fn current_id(state: &State, mechanism: Mechanism) -> CredentialId {
    state.access().credentials("shop").unwrap().accepted(mechanism, NOW).next().unwrap().id
}

#[test]
fn first_admin_is_written_once_even_after_its_deletion() {
    let mut state = State::default();
    assert_eq!(change(&mut state, &[create("early")]), Err(AccessError::NotInitialized));
    assert_eq!(state.apply(&first_admin(1)), Outcome::Applied);
    assert!(state.access().is_admin(&user("admin")));
    change(&mut state, &[delete("admin"), create("root"), AddMember(member("admin", "root"))])
        .unwrap();
    let mut state = State::from_image(&state.image()).unwrap();
    assert_eq!(state.apply(&first_admin(2)), Outcome::AccessRefused(AccessError::Invalid));
    assert_eq!(state.access().credentials("admin"), None);
}

#[test]
fn last_admin_cannot_be_removed_in_any_way() {
    let mut state = secured();
    // A member without a password cannot log in, so it does not count.
    change(&mut state, &[AddMember(member("admin", "ghost"))]).unwrap();
    let without_passwords = Mechanism::ALL
        .map(|mechanism| AccessEdit::RemoveVerifier { name: "admin".into(), mechanism });
    for edits in
        [&[delete("admin")][..], &[RemoveMember(member("admin", "admin"))], &without_passwords]
    {
        assert_eq!(change(&mut state, edits), Err(AccessError::LastAdmin));
    }
    change(&mut state, &[create("ghost")]).unwrap();
    assert_eq!(change(&mut state, &[delete("admin")]), Ok(()));
}

#[test]
fn deleted_user_leaves_nothing_to_a_new_user_of_its_name() {
    let mut state = secured();
    let others = AddRule(allow("shop2", Read, "orders"));
    let own = AddRule(Rule { host: Some(HOST), ..allow("shop", Read, "orders") });
    change(&mut state, &[create("shop"), own, AddMember(member("monitor", "shop")), others])
        .unwrap();
    assert_eq!(change(&mut state, &[create("shop")]), Err(AccessError::UserExists));
    let id = current_id(&state, Mechanism::Sha256);
    change(&mut state, &[delete("shop"), create("shop")]).unwrap();
    let table = state.access();
    assert_eq!(table.credentials("shop").unwrap().valid_until(id), None);
    assert_eq!(table.decide(&user("shop"), HOST, Describe, Topic, "orders"), Decision::NoRule);
    assert_eq!((table.rules().count(), table.has_host_rules()), (1, false));
    assert_eq!(change(&mut state, &[delete("nobody")]), Err(AccessError::UnknownUser));
}

#[test]
fn rotation_keeps_the_previous_password_until_its_time() {
    let rotate = |salt, key, keep_previous_ms| {
        let verifiers = password(salt, key);
        [AccessEdit::SetPassword { name: "shop".into(), verifiers, keep_previous_ms }]
    };
    let mut state = secured();
    assert_eq!(change(&mut state, &rotate(1, 2, 0)), Err(AccessError::UnknownUser));
    change(&mut state, &[create("shop")]).unwrap();
    let first = current_id(&state, Mechanism::Sha512);
    assert_eq!(change(&mut state, &rotate(9, 2, 500)), Err(AccessError::OtherSalt));
    change(&mut state, &rotate(1, 2, 500)).unwrap();
    let end = Wall(NOW.0 + 500);
    for mechanism in Mechanism::ALL {
        assert_eq!(accepted_keys(&state, mechanism, Wall(end.0 - 1)), [2, 1]);
        assert_eq!(accepted_keys(&state, mechanism, end), [2]);
    }
    assert_eq!(state.access().credentials("shop").unwrap().valid_until(first), Some(end));

    change(&mut state, &rotate(1, 3, u64::MAX)).unwrap();
    assert_eq!(accepted_keys(&state, Mechanism::Sha256, NOW), [3, 2]);
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&state));
    change(&mut state, &rotate(9, 4, 0)).unwrap();
    assert_eq!(accepted_keys(&state, Mechanism::Sha256, NOW), [4]);
}

fn set_verifier(mechanism: Mechanism, key: u8) -> AccessEdit {
    AccessEdit::SetVerifier { name: "shop".into(), verifier: verifier(mechanism, 1, key) }
}

#[test]
fn replaced_password_ends_for_both_mechanisms_and_a_new_one_can_be_set_in_turn() {
    let [one, other] = Mechanism::ALL;
    let keys = |state: &State| [one, other].map(|mechanism| accepted_keys(state, mechanism, NOW));
    let mut state = secured();
    change(&mut state, &[create("shop")]).unwrap();
    change(&mut state, &[set_verifier(one, 2)]).unwrap();
    assert_eq!(keys(&state), [vec![2], vec![]]);

    let id = current_id(&state, one);
    for _first_attempt_and_retry in 0..2 {
        change(&mut state, &[set_verifier(other, 2)]).unwrap();
        assert_eq!((keys(&state), current_id(&state, one)), ([vec![2], vec![2]], id));
    }

    // The second edit replaces a password, and must keep the result of the first.
    change(&mut state, &[set_verifier(one, 3)]).unwrap();
    change(&mut state, &[set_verifier(other, 4), set_verifier(one, 4)]).unwrap();
    assert_eq!(keys(&state), [[4], [4]]);
}

#[test]
fn user_loses_its_rules_and_roles_with_its_last_verifier() {
    let [one, other] = Mechanism::ALL;
    let remove = |mechanism| AccessEdit::RemoveVerifier { name: "shop".into(), mechanism };
    let rights = |state: &State| {
        (state.access().rules().count(), state.access().roles_of(&user("shop")).len())
    };
    let mut state = secured();
    let (rule, role) = (allow("shop", Read, "a"), member("admin", "shop"));
    change(&mut state, &[set_verifier(one, 7), AddRule(rule), AddMember(role)]).unwrap();
    assert_eq!(change(&mut state, &[remove(other)]), Err(AccessError::UnknownUser));
    change(&mut state, &[remove(one), set_verifier(other, 7)]).unwrap();
    assert_eq!(rights(&state), (1, 1));
    change(&mut state, &[remove(other)]).unwrap();
    assert_eq!((state.access().credentials("shop"), rights(&state)), (None, (0, 0)));
}

#[test]
fn full_table_refuses_additions_and_accepts_removals() {
    let mut state = secured();
    let empty_bytes = state.image().len() - state.access().stored_bytes;
    let rule = |number: usize| allow("shop", Read, &format!("{number:0249}"));
    let additions =
        |from: usize| (from..from + 200).map(|at| AddRule(rule(at))).collect::<Vec<_>>();
    let mut count = 0;
    while change(&mut state, &additions(count)).is_ok() {
        count += 200;
    }
    assert_eq!(change(&mut state, &additions(count)), Err(AccessError::Full));
    let bytes = state.image().len() - empty_bytes;
    assert_eq!(bytes, state.access().stored_bytes);
    assert!((ACCESS_BYTES_MAX - 200 * 300..=ACCESS_BYTES_MAX).contains(&bytes), "{bytes}");
    let removals: Vec<_> = (0..200).map(|at| RemoveRule(rule(at))).collect();
    change(&mut state, &removals).unwrap();
    assert_eq!(change(&mut state, &additions(count)), Ok(()));
}

#[test]
fn roles_of_one_member_are_limited() {
    let mut state = secured();
    let join = |number: usize| AddMember(member(&format!("r{number}"), "shop"));
    change(&mut state, &(0..ROLES_PER_MEMBER_MAX).map(join).collect::<Vec<_>>()).unwrap();
    assert_eq!(change(&mut state, &[join(0)]), Ok(()));
    assert_eq!(change(&mut state, &[join(99)]), Err(AccessError::TooManyRoles));
}

#[test]
fn decision_names_the_deciding_rule_or_role() {
    let mut state = secured();
    let (prefix, secret) = (allow("shop", Write, "orders*"), deny("shop", Write, "orders.secret"));
    let edits =
        [prefix.clone(), secret.clone(), allow("shop", Read, "*"), deny("admin", Read, "*")];
    change(&mut state, &edits.map(AddRule)).unwrap();
    change(&mut state, &[AddMember(member("operator", "ops"))]).unwrap();
    let decide = |name, operation, kind, resource| {
        state.access().decide(&user(name), HOST, operation, kind, resource)
    };
    assert_eq!(decide("shop", Write, Topic, "orders.eu"), Decision::Rule(&prefix));
    assert_eq!(decide("shop", Describe, Topic, "orders.secret"), Decision::Rule(&prefix));
    assert_eq!(decide("shop", Write, Topic, "orders.secret"), Decision::Rule(&secret));
    assert_eq!(decide("shop", Write, Group, "orders"), Decision::NoRule);
    assert_eq!(decide("shop", Read, Topic, GROUPS_TOPIC), Decision::NoRule);
    assert_eq!(decide("nobody", Describe, Topic, GROUPS_TOPIC), Decision::InternalTopic);
    assert_eq!(decide("admin", Read, Topic, "a"), Decision::BuiltInRole(BuiltInRole::Admin));
    assert_eq!(
        decide("ops", AlterConfigs, Cluster, ""),
        Decision::BuiltInRole(BuiltInRole::Operator)
    );
    assert_eq!(decide("ops", AlterConfigs, Topic, "a"), Decision::NoRule);
}

#[test]
fn image_without_users_has_the_old_format_and_a_forged_table_is_refused() {
    assert_eq!(State::default().image()[4..6], [10, 0x49]);
    let mut state = secured();
    let rule = Rule { host: Some(HOST), ..allow("shop", Read, "a*") };
    change(&mut state, &[AddRule(rule), AddMember(member("r", "shop"))]).unwrap();
    let image = state.image();
    corelog_testkit::assert_rejects_damage(&image, State::from_image);
    let mut refused = 0;
    for (at, value) in (4..image.len()).flat_map(|at| [(at, 0), (at, 1), (at, 0xff)]) {
        let mut forged = image.clone();
        forged[at] = value;
        corelog_protocol::checksum::seal_body(&mut forged);
        match State::from_image(&forged) {
            Ok(other) => assert_eq!(State::from_image(&other.image()), Ok(other)),
            Err(DecodeError) => refused += 1,
        }
    }
    assert!(refused > 300, "{refused}");
}

const USERS: [&str; 3] = ["a", "b", "c"];
const ROLES: [&str; 5] = ["r", "s", "monitor", "operator", "admin"];
const PATTERNS: [&str; 9] = ["*", "o", "o*", "or*", "orders", "orders*", "é*", "_*", GROUPS_TOPIC];

/// One name from each class of names that [`PATTERNS`] can distinguish.
const NAMES: [&str; 10] =
    ["x", "*", "o", "ox", "or", "orders", "orders.x", "éé", "_x", GROUPS_TOPIC];

/// The rules and memberships as plain lists.
#[derive(Default)]
struct Model {
    rules: BTreeSet<Rule>,
    memberships: BTreeSet<Membership>,
}

impl Model {
    fn apply(&mut self, edit: &AccessEdit) {
        match edit {
            AddRule(rule) => _ = self.rules.insert(rule.clone()),
            RemoveRule(rule) => _ = self.rules.remove(rule),
            AddMember(membership) => _ = self.memberships.insert(membership.clone()),
            RemoveMember(membership) => _ = self.memberships.remove(membership),
            AccessEdit::DeleteUser { name } => {
                self.rules.retain(|rule| rule.principal != user(name));
                self.memberships.retain(|membership| membership.member != user(name));
            }
            _ => {}
        }
    }

    /// Decides by scanning all ACL rules, without using the table's code.
    fn allows(
        &self,
        client: &Principal,
        host: IpAddr,
        wanted: Operation,
        kind: ResourceKind,
        name: &str,
    ) -> bool {
        let has_role = |role: &str| {
            let mut memberships = self.memberships.iter();
            memberships.any(|found| found.member == *client && found.role.as_str() == role)
        };
        let is_internal = kind == Topic && name == GROUPS_TOPIC;
        if has_role("Role:admin") || is_internal && wanted == Describe {
            return true;
        }
        let mut is_allowed = has_role("Role:operator") && (wanted, kind) == (AlterConfigs, Cluster)
            || (has_role("Role:operator") || has_role("Role:monitor"))
                && matches!(wanted, Describe | DescribeConfigs);
        for rule in self.rules.iter().filter(|rule| rule.kind == kind && !is_internal) {
            let principal = rule.principal.as_str();
            let applies =
                (principal == "User:*" || rule.principal == *client || has_role(principal))
                    && rule.host.is_none_or(|only| only == host)
                    && rule.pattern.matches(name);
            let is_named = rule.operation == wanted || rule.operation == Operation::All;
            let is_implied = matches!(
                (rule.operation, wanted),
                (Read | Write | Operation::Delete | Operation::Alter, Describe)
                    | (AlterConfigs, DescribeConfigs)
            );
            match rule.permission {
                Permission::Deny if applies && is_named => return false,
                Permission::Allow if applies && (is_named || is_implied) => is_allowed = true,
                _ => {}
            }
        }
        is_allowed
    }
}

fn pick<T: Clone>(random: &mut Random, values: &[T]) -> T {
    values[random.below(values.len() as u64) as usize].clone()
}

fn random_edits(random: &mut Random, model: &Model) -> Vec<AccessEdit> {
    let name = pick(random, &USERS);
    let principal = match random.below(6) {
        0 => Principal::everyone(),
        1 | 2 => Principal::role(pick(random, &ROLES)).unwrap(),
        _ => user(name),
    };
    let kind = pick(random, &[Topic, Topic, Topic, Group, Cluster]);
    let patterns: &[&str] =
        if kind == Cluster { &["*", "kafka*", CLUSTER_NAME] } else { &PATTERNS };
    let rule = Rule {
        principal,
        kind,
        pattern: Pattern::from_text(pick(random, patterns)),
        operation: pick(random, Operation::ALL),
        permission: pick(random, &[Permission::Allow, Permission::Allow, Permission::Deny]),
        host: pick(random, &[None, None, Some(HOST)]),
    };
    let existing: Vec<_> = model.rules.iter().cloned().chain([rule.clone()]).collect();
    match random.below(20) {
        0 => vec![delete(name), create(name)],
        1 | 2 => vec![AddMember(member(pick(random, &ROLES), name))],
        3 | 4 => vec![
            RemoveMember(member(pick(random, &ROLES), name)),
            RemoveMember(member("admin", name)),
        ],
        5..10 => vec![RemoveRule(pick(random, &existing))],
        _ => vec![AddRule(rule)],
    }
}

/// Compares all decisions about one client and one kind of resource. Returns how many were allowed and denied.
fn compare(table: &AccessTable, model: &Model, random: &mut Random) -> (usize, usize) {
    let client = user(pick(random, &USERS));
    let host = pick(random, &[HOST, [10, 0, 0, 2].into()]);
    let kind = pick(random, &[Topic, Topic, Group, Cluster]);
    let names: &[&str] = if kind == Cluster { &[CLUSTER_NAME] } else { &NAMES };
    let mut all = Vec::new();
    for &operation in &Operation::ALL[1..] {
        let mut ordinary = Vec::new();
        for name in names {
            let expected = model.allows(&client, host, operation, kind, name);
            let decision = table.decide(&client, host, operation, kind, name);
            assert_eq!(
                decision.is_allowed(),
                expected,
                "{client} {operation} {kind} {name}: {decision:?}"
            );
            all.push(expected);
            ordinary.extend((kind != Topic || *name != GROUPS_TOPIC).then_some(expected));
        }
        if table.allows_every(&client, host, operation, kind) {
            assert!(!ordinary.contains(&false), "{client} {operation} {kind}");
        }
        let is_some_allowed = table.allows_some(&client, host, operation, kind);
        assert_eq!(is_some_allowed, ordinary.contains(&true), "{client} {operation} {kind}");
    }
    let allowed = all.iter().filter(|is_allowed| **is_allowed).count();
    (allowed, all.len() - allowed)
}

/// Makes random changes to ACL rules and roles, with snapshots and restarts.
#[test]
fn every_decision_equals_that_of_a_scan_after_random_changes_and_restarts() {
    let (mut allowed, mut denied) = (0, 0);
    for seed in 0..6 {
        let (mut random, mut state, mut model) = (Random::new(seed), secured(), Model::default());
        change(&mut state, &USERS.map(create)).unwrap();
        let (mut snapshot, mut log) = (state.image(), Vec::new());
        for _ in 0..200 {
            let edits = random_edits(&mut random, &model);
            change(&mut state, &edits).unwrap();
            edits.iter().for_each(|edit| model.apply(edit));
            log.push(edits);
            match random.below(16) {
                0 => (snapshot, log) = (state.image(), Vec::new()),
                1 => {
                    let mut restarted = State::from_image(&snapshot).unwrap();
                    log.iter().for_each(|edits| change(&mut restarted, edits).unwrap());
                    assert_eq!(restarted, state);
                    state = restarted;
                }
                _ => {}
            }
            let table = state.access();
            assert!(table.rules().eq(&model.rules));
            assert_eq!(table.has_host_rules(), model.rules.iter().any(|rule| rule.host.is_some()));
            let counts = compare(table, &model, &mut random);
            (allowed, denied) = (allowed + counts.0, denied + counts.1);
        }
    }
    assert!(allowed > 5_000 && denied > 5_000, "{allowed} allowed, {denied} denied");
}

#[test]
fn quotas_and_creators_survive_an_image_and_go_with_their_user() {
    use corelog_protocol::access::{Quota, QuotaKind};
    use corelog_protocol::ids::TopicId;

    let kind = QuotaKind::BytesIn;
    let set =
        |user: Principal, limit| AccessEdit::SetQuota(Quota { entity: user.into(), kind, limit });
    let mut state = secured();
    change(&mut state, &[set(Principal::everyone(), 5)]).unwrap();
    let bytes_before = state.access().stored_bytes;
    change(&mut state, &[create("shop"), set(user("shop"), 7), set(user("shop"), 9)]).unwrap();
    assert_eq!(State::from_image(&state.image()).as_ref(), Ok(&state));
    assert_eq!(
        ["shop", "other"].map(|name| state.access().limit(&user(name), kind)),
        [Some(9), Some(5)]
    );

    let table = state.access().with_creator(&user("shop"), TopicId(3)).unwrap();
    let mut writer = corelog_base::codec::Writer::new(0, 0);
    writer.put(&table);
    let image = writer.finish();
    let read: AccessTable = corelog_base::codec::Reader::new(&image, 0).unwrap().1.get().unwrap();
    assert_eq!((&read, read.creator_of(TopicId(3))), (&table, Some(&user("shop"))));

    let table = table.edited(&[delete("shop")], NOW).unwrap();
    assert_eq!((table.limit(&user("shop"), kind), table.creator_of(TopicId(3))), (Some(5), None));
    assert_eq!(table.stored_bytes, bytes_before);
}
