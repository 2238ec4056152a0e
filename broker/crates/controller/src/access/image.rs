//! Encodes the table as the last part of a snapshot.
//!
//! ```text
//! version u64 | last credential id u64
//! count u32, count x (name, count u32, count x credential)
//! count u32, count x membership | count u32, count x rule
//! count u32, count x quota | count u32, count x (creator, count u32, count x topic u32)
//! naming of certificates, as a text        only if there is one
//! credential: id u64, mechanism u8, iterations u32, salt, stored key, server key, valid until i64
//! ```
//! `corelog_base::codec` has the encodings of rules, memberships and verifiers.

use corelog_base::codec::{DecodeError, Field, Reader, Writer};
use corelog_base::limits::ACCESS_BYTES_MAX;
use corelog_protocol::access::{Membership, Principal, Quota, Rule, check_user_name};
use corelog_protocol::ids::TopicId;

use super::{AccessTable, Credentials};

/// Upper limit on the version and on credential ids. Both increase by one at a time, so a higher value indicates
/// corruption.
const COUNT_MAX: u64 = 1 << 62;

impl Field for AccessTable {
    fn write(&self, writer: &mut Writer) {
        writer.u64(self.version);
        writer.put(&self.last_credential);
        writer.u32(self.users.size() as u32);
        for (name, credentials) in self.users() {
            writer.text(name);
            writer.put(credentials);
        }
        writer.put(&self.memberships().collect::<Vec<_>>());
        writer.u32(self.rules().count() as u32);
        self.rules().for_each(|rule| writer.put(rule));
        writer.u32(self.quotas().count() as u32);
        self.quotas().for_each(|quota| writer.put(quota));
        writer.u32(self.created.size() as u32);
        for (creator, topics) in &self.created {
            writer.put(creator);
            writer.put(&**topics);
        }
        writer.items(self.naming.as_slice());
    }

    /// Returns an error for a table that no sequence of commands could have produced.
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut table =
            Self { version: reader.u64()?, last_credential: reader.get()?, ..Self::default() };

        for _ in 0..reader.u32()? {
            let name = reader.text()?;
            let credentials: Credentials = reader.get()?;
            if check_user_name(name).is_err() || !credentials.is_possible(table.last_credential) {
                return Err(DecodeError);
            }
            table.put_user(name, credentials);
        }
        for _ in 0..reader.u32()? {
            table.add_member(&reader.get::<Membership>()?).or(Err(DecodeError))?;
        }
        for _ in 0..reader.u32()? {
            table.add_rule(&reader.get::<Rule>()?);
        }
        for _ in 0..reader.u32()? {
            let quota: Quota = reader.get()?;
            table.put_quota(&quota.entity, quota.kind, Some(quota.limit));
        }
        for _ in 0..reader.u32()? {
            let creator = reader.get_if(Principal::is_identity)?;
            let topics =
                reader.get_if(|topics: &Vec<TopicId>| topics.is_sorted_by(|a, b| a < b))?;
            table.put_created(&creator, topics);
        }
        if !reader.is_at_end() {
            table.naming = Some(reader.get()?);
        }

        let has_only_keyless_quotas = || {
            table.users.is_empty()
                && table.roles.is_empty()
                && table.created.is_empty()
                && table.naming.is_none()
                && table.rules().next().is_none()
                && table.quotas().all(|quota| quota.entity.user().is_none())
        };
        let fits_its_key =
            if table.is_initialized() { table.has_admin() } else { has_only_keyless_quotas() };
        let is_possible = (1..=COUNT_MAX).contains(&table.version)
            && table.last_credential.0 <= COUNT_MAX
            && table.stored_bytes <= ACCESS_BYTES_MAX
            && fits_its_key;
        if is_possible { Ok(table) } else { Err(DecodeError) }
    }
}
