//! Converts the access control messages to and from their tables.

use std::net::IpAddr;

use flatbuffers::{FlatBufferBuilder, Vector, WIPOffset};

use super::{
    ACCESS_EDITS_MAX, ACCESS_PAGE_MAX, AccessChange, AccessChangeReply, AccessDecision,
    AccessDescribe, AccessDescribeReply, AccessEdit, AccessQuestion, AccessSubject, PasswordInfo,
    PasswordVerifier, UserInfo,
};
use crate::access::{
    BuiltInRole, DiskQuotaUse, Membership, NameError, Operation, Pattern, Permission, Principal,
    Quota, QuotaEntity, QuotaKind, ResourceKind, Rule,
};
use crate::generated::access as wire;
use crate::ids::BrokerId;
use crate::malformed::MalformedError;
use crate::message::fields::{Field, Mirror};
use crate::message::{BROKERS_MAX, STRING_BYTES_MAX, check, text};
use crate::scram::{ITERATIONS_MAX, Mechanism, Verifier};

/// Implements [`Mirror`] from rows `Type as Table: |table| read, |value, builder| arguments;`.
macro_rules! mirrors {
    ($( $type:ty as $table:ident: |$read_from:ident| $read:expr, |$value:ident, $builder:ident| $args:expr; )*) => { $(
        impl Mirror for $type {
            type Table<'a> = wire::$table<'a>;

            fn from_table($read_from: wire::$table<'_>) -> Result<Self, MalformedError> {
                $read
            }

            fn to_table<'a>(&self, $builder: &mut FlatBufferBuilder<'a>) -> WIPOffset<wire::$table<'a>> {
                let $value = self;
                let args = $args;
                wire::$table::create($builder, &args)
            }
        }
    )* };
}

mirrors! {
    Rule as AccessRule: |table| {
        let name = name(table.name())?;
        Ok(Self {
            principal: principal(table.principal())?,
            kind: known(ResourceKind::from_wire(table.kind()))?,
            pattern: known(Pattern::from_wire(table.pattern_type(), &name))?,
            operation: known(Operation::from_wire(table.operation()))?,
            permission: known(Permission::from_wire(table.permission()))?,
            host: table.host().map(host).transpose()?,
        })
    }, |rule, builder| wire::AccessRuleArgs {
        principal: Some(builder.create_string(rule.principal.as_str())),
        kind: rule.kind.to_wire(),
        pattern_type: rule.pattern.pattern_type(),
        name: Some(builder.create_string(rule.pattern.name())),
        operation: rule.operation.to_wire(),
        permission: rule.permission.to_wire(),
        host: rule.host.map(|host| builder.create_string(&host.to_string())),
    };

    Membership as AccessMembership: |table| {
        Ok(Self { role: principal(table.role())?, member: principal(table.member())? })
    }, |membership, builder| wire::AccessMembershipArgs {
        role: Some(builder.create_string(membership.role.as_str())),
        member: Some(builder.create_string(membership.member.as_str())),
    };

    Quota as AccessQuota: |table| {
        let kind = known(QuotaKind::from_wire(table.kind()))?;
        let entity = QuotaEntity::from_wire(&name(table.entity())?).map_err(|error| MalformedError::new(error.rule))?;
        Ok(Self { entity, kind, limit: table.limit() })
    }, |quota, builder| wire::AccessQuotaArgs {
        entity: Some(builder.create_string(&quota.entity.to_wire())),
        kind: quota.kind.to_wire(),
        limit: quota.limit,
    };

    DiskQuotaUse as AccessDiskUse: |table| {
        Ok(Self { topics: Pattern::from_text(&name(table.topics())?), bytes: table.bytes() })
    }, |used, builder| wire::AccessDiskUseArgs { topics: used.topics.to_string().write(builder), bytes: used.bytes };

    PasswordVerifier as AccessVerifier: |table| {
        let verifier = Verifier {
            salt: bytes(table.salt())?,
            iterations: table.iterations(),
            stored_key: bytes(table.stored_key())?,
            server_key: bytes(table.server_key())?,
        };
        Ok(Self { mechanism: known(Mechanism::from_wire(table.mechanism()))?, verifier })
    }, |own, builder| wire::AccessVerifierArgs {
        mechanism: own.mechanism.to_wire(),
        iterations: own.verifier.iterations,
        salt: Some(builder.create_vector(&own.verifier.salt)),
        stored_key: Some(builder.create_vector(&own.verifier.stored_key)),
        server_key: Some(builder.create_vector(&own.verifier.server_key)),
    };

    AccessEdit as AccessEdit: |table| read_edit(table), |edit, builder| edit_args(edit, builder);

    AccessChange as AccessChange: |table| {
        let edits = Vec::<AccessEdit>::read(table.edits())?;
        check(edits.len() <= ACCESS_EDITS_MAX, "access change: too many edits")?;
        Ok(Self { edits })
    }, |change, builder| wire::AccessChangeArgs { edits: change.edits.write(builder) };

    AccessChangeReply as AccessChangeReply: |table| {
        let behind = Vec::<u32>::read(table.brokers_behind())?;
        check(behind.len() <= BROKERS_MAX, "access change reply: too many brokers")?;
        Ok(Self { brokers_behind: behind.into_iter().map(BrokerId).collect() })
    }, |reply, builder| wire::AccessChangeReplyArgs {
        brokers_behind: Some(builder.create_vector_from_iter(reply.brokers_behind.iter().map(|id| id.0))),
    };

    AccessQuestion as AccessQuestion: |table| {
        Ok(Self {
            principal: principal(table.principal())?,
            host: host(table.host().unwrap_or_default())?,
            operation: known(Operation::from_wire(table.operation()))?,
            kind: known(ResourceKind::from_wire(table.kind()))?,
            name: name(table.name())?,
        })
    }, |question, builder| wire::AccessQuestionArgs {
        principal: Some(builder.create_string(question.principal.as_str())),
        host: Some(builder.create_string(&question.host.to_string())),
        operation: question.operation.to_wire(),
        kind: question.kind.to_wire(),
        name: question.name.write(builder),
    };

    AccessDescribe as AccessDescribe: |table| {
        let subject = match (table.subject(), table.user()) {
            (1, None) => AccessSubject::Users,
            (1, user) => AccessSubject::User(name(user)?),
            (2, _) => AccessSubject::Memberships,
            (3, _) => AccessSubject::Rules,
            (4, _) => AccessSubject::Decision(required(table.question())?),
            (5, _) if table.all_entities() => AccessSubject::Quotas,
            (5, _) => AccessSubject::UserQuotas,
            (6, _) => AccessSubject::DiskUses,
            _ => return Err(UNKNOWN_VALUE),
        };
        Ok(Self { subject, skip: table.skip() })
    }, |describe, builder| {
        let (subject, user, question) = match &describe.subject {
            AccessSubject::Users => (1, None, None),
            AccessSubject::User(name) => (1, Some(builder.create_string(name)), None),
            AccessSubject::Memberships => (2, None, None),
            AccessSubject::Rules => (3, None, None),
            AccessSubject::Decision(question) => (4, None, Some(question.to_table(builder))),
            AccessSubject::UserQuotas | AccessSubject::Quotas => (5, None, None),
            AccessSubject::DiskUses => (6, None, None),
        };
        let all_entities = describe.subject == AccessSubject::Quotas;
        wire::AccessDescribeArgs { subject, skip: describe.skip, user, question, all_entities }
    };

    PasswordInfo as AccessPassword: |table| {
        // Bound the iteration count, because a client may reuse it to hash a new password.
        check(table.iterations() <= ITERATIONS_MAX, "access: iterations of a password")?;
        Ok(Self {
            mechanism: known(Mechanism::from_wire(table.mechanism()))?,
            iterations: table.iterations(),
            salt: bytes(table.salt())?,
            previous_until_ms: table.previous_until_ms(),
        })
    }, |password, builder| wire::AccessPasswordArgs {
        mechanism: password.mechanism.to_wire(),
        iterations: password.iterations,
        salt: Some(builder.create_vector(&password.salt)),
        previous_until_ms: password.previous_until_ms,
    };

    UserInfo as AccessUser: |table| {
        Ok(Self { name: name(table.name())?, passwords: Field::read(table.passwords())? })
    }, |user, builder| wire::AccessUserArgs {
        name: user.name.write(builder),
        passwords: user.passwords.write(builder),
    };

    AccessDecision as AccessDecision: |table| match table.reason() {
        1 => Ok(Self::NoRule),
        2 => required(table.rule()).map(Self::Rule),
        3 => known(table.role().and_then(BuiltInRole::from_name)).map(Self::BuiltInRole),
        4 => Ok(Self::InternalTopic),
        _ => Err(UNKNOWN_VALUE),
    }, |decision, builder| {
        let (reason, rule, role) = match decision {
            Self::NoRule => (1, None, None),
            Self::Rule(rule) => (2, Some(rule.to_table(builder)), None),
            Self::BuiltInRole(role) => (3, None, Some(builder.create_string(role.name()))),
            Self::InternalTopic => (4, None, None),
        };
        wire::AccessDecisionArgs { reason, rule, role }
    };

    AccessDescribeReply as AccessDescribeReply: |table| {
        let reply = Self {
            security_version: table.security_version(),
            users: Field::read(table.users())?,
            memberships: Field::read(table.memberships())?,
            rules: Field::read(table.rules())?,
            quotas: Field::read(table.quotas())?,
            disk_uses: Field::read(table.disk_uses())?,
            decision: table.decision().map(AccessDecision::from_table).transpose()?,
            more: table.more(),
        };
        check(reply.entries() <= ACCESS_PAGE_MAX, "access describe reply: too many entries")?;
        Ok(reply)
    }, |reply, builder| wire::AccessDescribeReplyArgs {
        security_version: reply.security_version,
        users: reply.users.write(builder),
        memberships: reply.memberships.write(builder),
        rules: reply.rules.write(builder),
        decision: reply.decision.write(builder),
        more: reply.more,
        quotas: if reply.quotas.is_empty() { None } else { reply.quotas.write(builder) },
        disk_uses: if reply.disk_uses.is_empty() { None } else { reply.disk_uses.write(builder) },
    };
}

const UNKNOWN_VALUE: MalformedError = MalformedError::new("access: unknown enum value");

fn read_edit(table: wire::AccessEdit<'_>) -> Result<AccessEdit, MalformedError> {
    let name = name(table.user())?;
    let verifiers = Vec::<PasswordVerifier>::read(table.verifiers())?;
    Ok(match table.action() {
        1 => AccessEdit::CreateUser { name, verifiers },
        2 => {
            AccessEdit::SetPassword { name, verifiers, keep_previous_ms: table.keep_previous_ms() }
        }
        3 => AccessEdit::DeleteUser { name },
        4 => match <[PasswordVerifier; 1]>::try_from(verifiers) {
            Ok([verifier]) => AccessEdit::SetVerifier { name, verifier },
            Err(_) => return Err(MalformedError::new("access: number of verifiers")),
        },
        5 => {
            let mechanism = known(Mechanism::from_wire(table.mechanism()))?;
            AccessEdit::RemoveVerifier { name, mechanism }
        }
        6 => AccessEdit::AddRule(required(table.rule())?),
        7 => AccessEdit::RemoveRule(required(table.rule())?),
        8 => AccessEdit::AddMember(required(table.membership())?),
        9 => AccessEdit::RemoveMember(required(table.membership())?),
        10 => AccessEdit::SetQuota(required(table.quota())?),
        11 => {
            let Quota { entity, kind, .. } = required(table.quota())?;
            AccessEdit::RemoveQuota { entity, kind }
        }
        _ => return Err(UNKNOWN_VALUE),
    })
}

fn edit_args<'a>(
    edit: &AccessEdit,
    builder: &mut FlatBufferBuilder<'a>,
) -> wire::AccessEditArgs<'a> {
    let mut args = wire::AccessEditArgs { action: edit.action(), ..Default::default() };
    match edit {
        AccessEdit::CreateUser { name, verifiers } => {
            args.user = name.write(builder);
            args.verifiers = verifiers.write(builder);
        }
        AccessEdit::SetPassword { name, verifiers, keep_previous_ms } => {
            args.user = name.write(builder);
            args.verifiers = verifiers.write(builder);
            args.keep_previous_ms = *keep_previous_ms;
        }
        AccessEdit::DeleteUser { name } => args.user = name.write(builder),
        AccessEdit::SetVerifier { name, verifier } => {
            args.user = name.write(builder);
            let verifier = verifier.to_table(builder);
            args.verifiers = Some(builder.create_vector(&[verifier]));
        }
        AccessEdit::RemoveVerifier { name, mechanism } => {
            args.user = name.write(builder);
            args.mechanism = mechanism.to_wire();
        }
        AccessEdit::AddRule(rule) | AccessEdit::RemoveRule(rule) => {
            args.rule = Some(rule.to_table(builder));
        }
        AccessEdit::AddMember(membership) | AccessEdit::RemoveMember(membership) => {
            args.membership = Some(membership.to_table(builder));
        }
        AccessEdit::SetQuota(quota) => args.quota = Some(quota.to_table(builder)),
        AccessEdit::RemoveQuota { entity, kind } => {
            let quota = Quota { entity: entity.clone(), kind: *kind, limit: 0 };
            args.quota = Some(quota.to_table(builder));
        }
    }
    args
}

impl AccessEdit {
    /// The number of the edit's kind on the wire.
    fn action(&self) -> u8 {
        match self {
            Self::CreateUser { .. } => 1,
            Self::SetPassword { .. } => 2,
            Self::DeleteUser { .. } => 3,
            Self::SetVerifier { .. } => 4,
            Self::RemoveVerifier { .. } => 5,
            Self::AddRule(_) => 6,
            Self::RemoveRule(_) => 7,
            Self::AddMember(_) => 8,
            Self::RemoveMember(_) => 9,
            Self::SetQuota(_) => 10,
            Self::RemoveQuota { .. } => 11,
        }
    }
}

impl AccessDescribeReply {
    /// Number of users, memberships, ACL rules, quotas and quota usages in the reply.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.users.len()
            + self.memberships.len()
            + self.rules.len()
            + self.quotas.len()
            + self.disk_uses.len()
    }
}

fn known<T>(value: Option<T>) -> Result<T, MalformedError> {
    value.ok_or(UNKNOWN_VALUE)
}

fn required<T: Mirror>(table: Option<T::Table<'_>>) -> Result<T, MalformedError> {
    T::from_table(table.ok_or(MalformedError::new("access: a required table is missing"))?)
}

fn name(value: Option<&str>) -> Result<String, MalformedError> {
    text(value, "access: length of a name")
}

fn principal(value: Option<&str>) -> Result<Principal, MalformedError> {
    Principal::parse(value.unwrap_or_default())
        .map_err(|NameError { rule }| MalformedError::new(rule))
}

fn host(value: &str) -> Result<IpAddr, MalformedError> {
    value.parse().map_err(|_| MalformedError::new("access: a host is an IP address"))
}

fn bytes(value: Option<Vector<'_, u8>>) -> Result<Vec<u8>, MalformedError> {
    let bytes = value.map(|vector| vector.bytes()).unwrap_or_default();
    check(bytes.len() <= STRING_BYTES_MAX, "access: length of a salt or a key")?;
    Ok(bytes.to_vec())
}
