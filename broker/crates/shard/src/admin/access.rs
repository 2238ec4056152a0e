//! Requests about users, ACL rules and quotas. Lists and decisions come from the view; changes go to the controller.
//!
//! In a cluster, a quorum has confirmed the view before any of these requests runs.

use corelog_api::refusal::{Detail, NO_FIRST_ADMIN, OVERLOADED, SECURITY_DISABLED};
use corelog_api::{AdminRequest, Refusal};
use corelog_controller::Change;
use corelog_controller::access::{AccessTable, Credentials};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Permission, QuotaEntity};
use corelog_protocol::message::{
    ACCESS_ENTRY_BYTES_MAX, ACCESS_PAGE_MAX, AccessChange, AccessDescribe, AccessDescribeReply,
    AccessEdit, AccessQuestion, AccessSubject, AdminCall, UserInfo,
};
use corelog_step::Cx;

const NEVER_MATCHES: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "no certificate can have this name under the brokers' `tls.principal`, so it would never match: \
     with \"cn\" write CN=shop, with \"uri\" URI=..., with \"DEFAULT\" the whole subject, like \
     CN=shop,OU=prod,O=acme, and with mapping rules their result",
);

const DENY_OF_PARTIAL_SUBJECT: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "this Deny would probably stop no client: name the whole subject, with its CN first, like \
     CN=shop,OU=prod,O=acme; if this is the whole subject, set `tls.principal = \"DEFAULT\"` to confirm it",
);

/// Rejects a request about users or ACL rules if the cluster has no cluster key, regardless of the state of the
/// metadata.
pub(crate) fn check_enabled(cx: &Cx<'_>, request: &AdminRequest) -> Result<(), Refusal> {
    let needs_key = match request {
        AdminRequest::Call(AdminCall::AccessChange(change)) => {
            !AccessEdit::need_no_key(&change.edits)
        }
        AdminRequest::Call(AdminCall::AccessDescribe(describe)) => {
            !matches!(describe.subject, AccessSubject::Quotas | AccessSubject::DiskUses)
        }
        _ => false,
    };
    if needs_key && cx.config.security.is_none() { Err(SECURITY_DISABLED) } else { Ok(()) }
}

/// Returns the change for the controller. A rotation is timestamped with this broker's clock.
pub(crate) fn change(cx: &Cx<'_>, change: AccessChange) -> Result<Change, Refusal> {
    table(cx)?;
    change.edits.iter().try_for_each(|edit| check_certificate_name(cx, edit))?;

    Ok(Change::Access { edits: change.edits, now: cx.now.wall })
}

/// Rejects a new ACL rule, member or quota if its name cannot appear in any certificate. An existing rule, member or
/// quota for such a name can still be removed.
fn check_certificate_name(cx: &Cx<'_>, edit: &AccessEdit) -> Result<(), Refusal> {
    let Some(principal) = edit.principal() else { return Ok(()) };
    let is_new =
        matches!(edit, AccessEdit::AddRule(_) | AccessEdit::AddMember(_) | AccessEdit::SetQuota(_));
    let state = cx.view.state();
    let naming = state.naming_of(&cx.config.options);
    let about = || Detail::Principal(principal.as_str().into());
    if is_new && !state.can_match(principal, naming) {
        return Err(NEVER_MATCHES.about(about()));
    }

    // An operator who has not chosen a naming may expect common names, and a Deny that misses lets the client in.
    if matches!(edit, AccessEdit::AddRule(rule) if rule.permission == Permission::Deny)
        && cx.config.options.has_default_naming
        && naming.is_some_and(|naming| naming.trailing_common_name(principal).is_some())
    {
        return Err(DENY_OF_PARTIAL_SUBJECT.about(about()));
    }
    Ok(())
}

/// Returns one page of a list, or a decision.
pub(crate) fn describe(
    cx: &Cx<'_>,
    describe: &AccessDescribe,
) -> Result<AccessDescribeReply, Refusal> {
    let table = table(cx)?;
    let page = Page {
        skip: describe.skip as usize,
        entries_max: (cx.config.frame_bytes_max / ACCESS_ENTRY_BYTES_MAX).clamp(1, ACCESS_PAGE_MAX),
    };
    let user_info = |(name, credentials): (&str, &Credentials)| UserInfo {
        name: name.into(),
        passwords: credentials.describe(cx.now.wall),
    };
    let mut reply = AccessDescribeReply { security_version: table.version(), ..Default::default() };
    match &describe.subject {
        AccessSubject::Users => (reply.users, reply.more) = page.cut(table.users(), user_info),
        AccessSubject::User(name) => {
            let user = table.credentials(name).map(|credentials| (name.as_str(), credentials));
            (reply.users, reply.more) = page.cut(user.into_iter(), user_info);
        }
        AccessSubject::Memberships => {
            (reply.memberships, reply.more) = page.cut(table.memberships(), std::convert::identity);
        }
        AccessSubject::Rules => (reply.rules, reply.more) = page.cut(table.rules(), Clone::clone),
        AccessSubject::UserQuotas => {
            let of_users =
                table.quotas().filter(|quota| matches!(quota.entity, QuotaEntity::User(_)));
            (reply.quotas, reply.more) = page.cut(of_users, Clone::clone)
        }
        AccessSubject::DiskUses => {
            (reply.disk_uses, reply.more) = page.cut(cx.disk_quotas.uses().iter(), Clone::clone)
        }
        AccessSubject::Quotas => {
            (reply.quotas, reply.more) = page.cut(table.quotas(), Clone::clone)
        }
        AccessSubject::Decision(AccessQuestion { principal, host, operation, kind, name }) => {
            reply.decision = Some(table.decide(principal, *host, *operation, *kind, name).into());
        }
    }
    if !cx.can_hold(reply.entries() * ACCESS_ENTRY_BYTES_MAX) {
        return Err(OVERLOADED);
    }
    Ok(reply)
}

/// Returns the view's access table. If the cluster has a cluster key, the table must already have its first admin.
fn table<'a>(cx: &'a Cx<'_>) -> Result<&'a AccessTable, Refusal> {
    let table = cx.view.access();
    let is_ready = cx.config.security.is_none() || table.is_initialized();
    is_ready.then_some(table).ok_or(NO_FIRST_ADMIN)
}

/// The part of a list that goes into one reply.
struct Page {
    skip: usize,
    entries_max: usize,
}

impl Page {
    /// Returns the page's entries after conversion, and whether the list has more entries.
    fn cut<T, U>(&self, list: impl Iterator<Item = T>, convert: impl Fn(T) -> U) -> (Vec<U>, bool) {
        let mut rest = list.skip(self.skip);
        let entries = rest.by_ref().take(self.entries_max).map(convert).collect();
        (entries, rest.next().is_some())
    }
}
