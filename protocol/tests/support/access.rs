//! Sample messages for users, roles and ACL rules.

use corelog_protocol::ErrorCode;
use corelog_protocol::access::{
    Denial, Membership, Operation, Pattern, Principal, Quota, QuotaKind, ResourceKind, Rule,
};
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::{
    AccessChange, AccessChangeReply, AccessDecision, AccessDescribe, AccessDescribeReply,
    AccessEdit, AccessQuestion, AccessSubject, ErrorReply, PasswordInfo, PasswordVerifier,
    UserInfo,
};
use corelog_protocol::scram::{Mechanism, Verifier};

fn shop() -> Principal {
    Principal::user("shop").unwrap()
}

fn rule() -> Rule {
    Rule::allow(shop(), Operation::Write, ResourceKind::Topic, Pattern::from_text("orders*"))
}

fn membership() -> Membership {
    Membership::new("monitor", Principal::certificate("CN=shop").unwrap()).unwrap()
}

fn verifier(mechanism: Mechanism) -> PasswordVerifier {
    let key = |byte| vec![byte; mechanism.key_bytes()];
    let verifier =
        Verifier { salt: vec![1; 16], iterations: 4096, stored_key: key(2), server_key: key(3) };
    PasswordVerifier { mechanism, verifier }
}

pub fn access_change() -> AccessChange {
    let name = || String::from("shop");
    let denial = Rule::deny(shop(), Operation::All, ResourceKind::Cluster, Pattern::cluster());
    let verifiers = vec![verifier(Mechanism::Sha256)];
    let edits = vec![
        AccessEdit::CreateUser { name: name(), verifiers: Mechanism::ALL.map(verifier).into() },
        AccessEdit::SetPassword { name: name(), verifiers, keep_previous_ms: 60_000 },
        AccessEdit::DeleteUser { name: name() },
        AccessEdit::SetVerifier { name: name(), verifier: verifier(Mechanism::Sha256) },
        AccessEdit::RemoveVerifier { name: name(), mechanism: Mechanism::Sha512 },
        AccessEdit::AddRule(rule()),
        AccessEdit::RemoveRule(Rule { host: Some([10, 0, 0, 7].into()), ..denial }),
        AccessEdit::AddMember(membership()),
        AccessEdit::RemoveMember(membership()),
    ];
    AccessChange { edits }
}

pub fn access_change_reply() -> AccessChangeReply {
    AccessChangeReply { brokers_behind: vec![BrokerId(3)] }
}

pub fn access_describe() -> AccessDescribe {
    AccessDescribe { subject: AccessSubject::Rules, skip: 682 }
}

pub fn access_describe_user() -> AccessDescribe {
    AccessDescribe { subject: AccessSubject::User("shop".into()), skip: 0 }
}

pub fn access_describe_decision() -> AccessDescribe {
    let question = AccessQuestion {
        principal: shop(),
        host: "fe80::1".parse().unwrap(),
        operation: Operation::Read,
        kind: ResourceKind::Group,
        name: "billing".into(),
    };
    AccessDescribe { subject: AccessSubject::Decision(question), skip: 0 }
}

pub fn access_describe_reply() -> AccessDescribeReply {
    let password = PasswordInfo {
        mechanism: Mechanism::Sha512,
        iterations: 4096,
        salt: vec![1; 16],
        previous_until_ms: Some(1_800_000_000_000),
    };
    AccessDescribeReply {
        security_version: 9,
        users: vec![UserInfo { name: "shop".into(), passwords: vec![password] }],
        memberships: vec![membership()],
        rules: vec![rule()],
        quotas: Vec::new(),
        disk_uses: Vec::new(),
        decision: Some(AccessDecision::Rule(rule())),
        more: true,
    }
}

fn quota() -> Quota {
    Quota { entity: shop().into(), kind: QuotaKind::BytesIn, limit: 1 << 20 }
}

pub fn quota_change() -> AccessChange {
    let removal = AccessEdit::RemoveQuota {
        entity: Principal::everyone().into(),
        kind: QuotaKind::Partitions,
    };
    AccessChange { edits: vec![AccessEdit::SetQuota(quota()), removal] }
}

pub fn quota_describe() -> AccessDescribe {
    AccessDescribe { subject: AccessSubject::UserQuotas, skip: 0 }
}

pub fn quota_describe_reply() -> AccessDescribeReply {
    AccessDescribeReply { security_version: 9, quotas: vec![quota()], ..Default::default() }
}

pub fn error_denied() -> ErrorReply {
    let (operation, kind) = (Operation::Write, ResourceKind::Topic);
    let denial = Denial { principal: shop(), operation, kind, name: "orders".into() };
    ErrorReply { denial: Some(denial), ..ErrorReply::new(ErrorCode::AccessDenied, 16, "denied") }
}
