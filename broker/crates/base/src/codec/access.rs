//! Encodings of users, roles and ACL rules. Decoding accepts only values that a client request could have contained.
//!
//! ```text
//! rule:       principal, kind u8, pattern type u8, name, operation u8, permission u8, host (empty: every host)
//! membership: role, member
//! quota:      entity, kind u8, limit u64
//! verifier:   mechanism u8, iterations u32, salt, stored key, server key      each of the three with its length as u32
//! edit:       action u8, then its fields. The actions are those of `protocol/schema/access.fbs`.
//! ```

use std::net::IpAddr;

use corelog_protocol::access::{
    DiskQuotaUse, Membership, Operation, Pattern, Permission, Principal, Quota, QuotaEntity,
    QuotaKind, ResourceKind, Rule,
};
use corelog_protocol::message::{AccessEdit, PasswordVerifier};
use corelog_protocol::scram::{Mechanism, Verifier};

use super::{DecodeError, Reader, Writer, fields, numbered, values, variants};

fields!(Rule {
    principal, kind, pattern, operation, permission, host(read_host, write_host)
} if |rule| rule.check().is_ok());
fields!(Membership { role, member } if |membership| membership.check().is_ok());
fields!(DiskQuotaUse { topics, bytes });
fields!(Quota { entity, kind, limit } if |quota| quota.check().is_ok());
fields!(Verifier { iterations, salt, stored_key, server_key });
fields!(PasswordVerifier { mechanism, verifier } if |verifier| verifier.check().is_ok());
variants!(AccessEdit {
    1 => CreateUser { name, verifiers },
    2 => SetPassword { name, verifiers, keep_previous_ms },
    3 => DeleteUser { name },
    4 => SetVerifier { name, verifier },
    5 => RemoveVerifier { name, mechanism },
    6 => AddRule(rule),
    7 => RemoveRule(rule),
    8 => AddMember(membership),
    9 => RemoveMember(membership),
    10 => SetQuota(quota),
    11 => RemoveQuota { entity, kind },
});

numbered!(Mechanism, Operation, Permission, QuotaKind, ResourceKind);
values! {
    Principal: |writer, principal| writer.text(principal.as_str()),
        |reader| Self::parse(reader.text()?).or(Err(DecodeError));
    QuotaEntity: |writer, entity| writer.text(&entity.to_wire()),
        |reader| Self::from_wire(reader.text()?).or(Err(DecodeError));
    Pattern: |writer, pattern| {
        writer.u8(pattern.pattern_type());
        writer.text(pattern.name());
    }, |reader| Self::from_wire(reader.u8()?, reader.text()?).ok_or(DecodeError);
}

fn write_host(writer: &mut Writer, host: &Option<IpAddr>) {
    writer.text(&host.map_or(String::new(), |host| host.to_string()));
}

fn read_host(reader: &mut Reader<'_>) -> Result<Option<IpAddr>, DecodeError> {
    let text = reader.text()?;
    if text.is_empty() {
        return Ok(None);
    }
    // An IPv6 address has many spellings, but each command must have exactly one encoding.
    let host = text.parse::<IpAddr>().ok().filter(|host| host.to_string() == text);
    host.map(Some).ok_or(DecodeError)
}
