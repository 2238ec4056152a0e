//! The operator that manages users, passwords, roles and ACL rules. It changes the intruder's at random, even during
//! faults.
//!
//! It also changes those of the well-behaved applications, but each change preserves their password and effective
//! permissions.

use std::net::IpAddr;

use corelog::engine::{AdminReply, AdminRequest, RequestId};
use corelog::{Error, ErrorCode};
use corelog_controller::access::AccessTable;
use corelog_protocol::access::Operation::{All, Describe, Read, Write};
use corelog_protocol::access::ResourceKind::{Group, Topic};
use corelog_protocol::access::{Membership, Pattern, Permission, Principal, Rule};
use corelog_protocol::message::{
    AccessChange, AccessEdit, AdminAnswer, GROUPS_TOPIC, TopicCreate, TopicDescribe, TopicSettings,
};

use super::ADMIN;
use crate::check::attempts::{CLUBS, VAULTS};
use crate::users::{APPLICATION, INTRUDER, Password, principal};
use crate::world::Cx;
use crate::world::plan::{Plan, Theme};

const MILLIS: u64 = 1_000_000;
/// Longer than a revocation may take.
const LOCKOUT: u64 = 1_200 * MILLIS;
/// The role that the applications sometimes have instead of their own ACL rules.
const STAFF: &str = "staff";
/// The role that the intruder sometimes has.
const GUESTS: &str = "guests";
/// The operator adds no more ACL rules once the intruder has more than this many.
const RULES_MAX: usize = 7;

/// The administrator's first request in a run with a cluster key: it creates the users.
pub fn create_users(cx: &mut Cx) {
    let verifiers = Password::First.verifiers();
    let mut edits = vec![AccessEdit::CreateUser { name: APPLICATION.into(), verifiers }];
    edits.extend(application_rules(&principal(APPLICATION)).map(AccessEdit::AddRule));
    edits.extend(application_rules(&role(STAFF)).map(AccessEdit::AddRule));
    edits.extend(create_intruder(Password::First));
    cx.ask(ADMIN, AdminRequest::call(AccessChange { edits }));
}

/// Interprets the response to [`create_users`]. An earlier request whose response was lost may already have created the
/// users.
pub fn are_users_created(answer: &Result<AdminReply, Error>) -> bool {
    match answer {
        Err(Error::Refused(refusal)) => refusal.code == ErrorCode::UserExists,
        answer => answer.is_ok(),
    }
}

#[derive(Debug)]
pub struct AccessOperator {
    client: usize,
    /// The intruder's address, for ACL rules that name a host.
    intruder_address: IpAddr,
    /// The pending request, and the lowest table version that its change can get.
    request: Option<(RequestId, u64)>,
    /// The operator changes nothing before this time.
    rests_until: u64,
}

impl AccessOperator {
    pub fn new(client: usize, intruder_address: IpAddr) -> Self {
        Self { client, intruder_address, request: None, rests_until: 0 }
    }

    pub fn work(&mut self, cx: &mut Cx) {
        if self.request.is_some() || cx.is_ending() {
            return;
        }
        let state = cx.latest_metadata();
        let table = state.access().clone();
        let request = match VAULTS.into_iter().find(|name| state.topic(name).is_none()) {
            Some(name) => AdminRequest::call(TopicCreate {
                name: name.into(),
                settings: TopicSettings::unlimited(2),
                configs: Vec::new(),
                timeout_ms: 0,
            }),
            // The brokers create the groups topic when a client first asks for it.
            None if state.topic(GROUPS_TOPIC).is_none() => {
                AdminRequest::call(TopicDescribe { name: GROUPS_TOPIC.into() })
            }
            None => AdminRequest::call(AccessChange { edits: self.draw_edits(cx, &table) }),
        };
        cx.line(|| format!("the operator asks for {request:?}"));
        self.request = Some((cx.ask(self.client, request), table.version() + 1));
    }

    pub fn on_answered(&mut self, cx: &mut Cx, id: RequestId, answer: &Result<AdminReply, Error>) {
        let Some((_, version)) = self.request.take_if(|(open, _)| *open == id) else { return };
        let Ok(AdminReply::Call(AdminAnswer::AccessChange(reply))) = answer else {
            return cx.plan_work(self.client, 10 * MILLIS);
        };
        cx.count("changes of access");
        let brokers: Vec<_> = cx.latest_metadata().brokers().map(|record| record.id).collect();
        for broker in brokers.into_iter().filter(|id| !reply.brokers_behind.contains(id)) {
            cx.checks_mut().access.on_confirmed(broker.0 as usize - 1, version);
        }
        // Some seeds leave the ACL rules unchanged for a long time, so that a later change cannot hide a missed
        // revocation.
        let pause = 1 + cx.below((60 * MILLIS) << (2 * (cx.plan().seed / 5 % 3)));
        cx.plan_work(self.client, pause.max(self.rests_until.saturating_sub(cx.now())));
    }

    /// `table` is the latest access table. A change whose response was lost may still overtake this one and make it
    /// fail.
    fn draw_edits(&mut self, cx: &mut Cx, table: &AccessTable) -> Vec<AccessEdit> {
        let password = Password::ALL[cx.below(3) as usize];
        if table.credentials(INTRUDER).is_none() {
            return create_intruder(password);
        }
        // In half of the seeds, revoke the permission of the intruder's first long polls for long enough that they must
        // have ended.
        let is_due = self.rests_until == 0 && cx.counted("long polls of the intruder") >= 2;
        if is_due && cx.plan().seed.is_multiple_of(2) {
            self.rests_until = cx.now() + LOCKOUT;
            let rule = Rule::deny(principal(INTRUDER), Read, Topic, Pattern::from_text("*"));
            return vec![AccessEdit::AddRule(rule)];
        }
        let honest = [principal(APPLICATION), role(STAFF)];
        let rules: Vec<_> =
            table.rules().filter(|rule| !honest.contains(&rule.principal)).cloned().collect();
        // In these runs, only a planned fault may break an application's connection.
        let is_quiet = matches!(cx.plan().theme, Theme::Calm | Theme::Silence);
        match cx.below(24) {
            0 => vec![AccessEdit::DeleteUser { name: INTRUDER.into() }],
            1 | 2 => {
                let keep_previous_ms = cx.below(2) * cx.below(500);
                vec![set_password(INTRUDER, password, keep_previous_ms)]
            }
            // Setting the same password creates a new credential, which closes the connections of all applications.
            3 if !is_quiet && cx.chance(1, 4) => {
                vec![set_password(APPLICATION, Password::First, 0)]
            }
            3 | 4 => exchange_application_rights(table),
            5..=7 => {
                let role = [GUESTS, GUESTS, "monitor", "admin"][cx.below(4) as usize];
                vec![toggle_membership(table, role, INTRUDER)]
            }
            8..=10 => {
                let removals = rules.into_iter().map(AccessEdit::RemoveRule);
                removals.chain(first_rules().map(AccessEdit::AddRule)).collect()
            }
            roll if rules.len() > RULES_MAX || roll <= 16 && !rules.is_empty() => {
                vec![AccessEdit::RemoveRule(rules[cx.below(rules.len() as u64) as usize].clone())]
            }
            _ => vec![AccessEdit::AddRule(self.draw_rule(cx))],
        }
    }

    fn draw_rule(&self, cx: &mut Cx) -> Rule {
        let (kind, patterns) = match cx.chance(2, 3) {
            true => (Topic, [VAULTS[0], VAULTS[1], "vault-*", "*"]),
            false => (Group, [CLUBS[0], CLUBS[1], "club-*", "*"]),
        };
        let pattern = patterns[cx.below(4) as usize];
        let principal = match cx.below(4) {
            // With the wildcard, this rule would also match the applications' resources.
            0 if pattern != "*" => Principal::everyone(),
            1 => role(GUESTS),
            _ => principal(INTRUDER),
        };
        let host = match cx.below(8) {
            0 => Some(self.intruder_address),
            1 => Some(IpAddr::from([192, 0, 2, 1])),
            _ => None,
        };
        Rule {
            principal,
            kind,
            pattern: Pattern::from_text(pattern),
            operation: [Read, Write, Describe, All][cx.below(4) as usize],
            permission: if cx.chance(2, 5) { Permission::Deny } else { Permission::Allow },
            host,
        }
    }
}

fn role(name: &str) -> Principal {
    Principal::role(name).expect("a valid name")
}

fn set_password(user: &str, password: Password, keep_previous_ms: u64) -> AccessEdit {
    AccessEdit::SetPassword { name: user.into(), verifiers: password.verifiers(), keep_previous_ms }
}

fn toggle_membership(table: &AccessTable, name: &str, user: &str) -> AccessEdit {
    let membership = Membership { role: role(name), member: principal(user) };
    match table.roles_of(&membership.member).contains(&membership.role) {
        true => AccessEdit::RemoveMember(membership),
        false => AccessEdit::AddMember(membership),
    }
}

fn application_rules(principal: &Principal) -> [Rule; 3] {
    [(Topic, "topic-*"), (Topic, "jobs.dead"), (Group, "*")].map(|(kind, pattern)| {
        Rule::allow(principal.clone(), All, kind, Pattern::from_text(pattern))
    })
}

/// Switches the applications from their own ACL rules to their role, or back.
fn exchange_application_rights(table: &AccessTable) -> Vec<AccessEdit> {
    let toggle = toggle_membership(table, STAFF, APPLICATION);
    let edit = match toggle {
        AccessEdit::AddMember(_) => AccessEdit::RemoveRule,
        _ => AccessEdit::AddRule,
    };
    application_rules(&principal(APPLICATION)).map(edit).into_iter().chain([toggle]).collect()
}

/// The ACL rules that allow most of the intruder's requests.
fn first_rules() -> [Rule; 3] {
    [(Read, Topic, "vault-*"), (Write, Topic, "vault-*"), (Read, Group, "club-*")].map(
        |(operation, kind, pattern)| {
            Rule::allow(principal(INTRUDER), operation, kind, Pattern::from_text(pattern))
        },
    )
}

fn create_intruder(password: Password) -> Vec<AccessEdit> {
    let create = AccessEdit::CreateUser { name: INTRUDER.into(), verifiers: password.verifiers() };
    [create].into_iter().chain(first_rules().map(AccessEdit::AddRule)).collect()
}

impl Plan {
    /// Gives the brokers a cluster key, and adds the access operator and the intruder to the workload.
    #[must_use]
    pub fn with_security(self) -> Self {
        Self { is_secured: true, ..self }
    }
}
