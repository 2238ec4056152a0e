//! Users, roles, ACL rules and quotas. [`Admin`](crate::Admin) changes and lists them.
//!
//! ```no_run
//! use corelog::access::{AccessEdit, Operation, Pattern, Principal, ResourceKind, Rule};
//!
//! # let admin = corelog::Client::builder().address("127.0.0.1:7420").connect()?.admin();
//! # let password = "from a generator";
//! let shop = Principal::user("shop")?;
//! let rule = Rule::allow(shop, Operation::Write, ResourceKind::Topic, Pattern::from_text("orders*"));
//! admin.create_user("shop", password, &[AccessEdit::AddRule(rule)])?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub use corelog_protocol::access::{
    BuiltInRole, CLUSTER_NAME, Denial, DiskQuotaUse, Membership, NameError, Operation, Operations,
    Pattern, Permission, Principal, QUOTA_LIMIT_MAX, Quota, QuotaEntity, QuotaKind, ResourceKind,
    Rule, WILDCARD, check_user_name,
};
pub use corelog_protocol::message::{
    ACCESS_EDITS_MAX, AccessChangeReply, AccessDecision, AccessEdit, AccessQuestion, PasswordInfo,
    PasswordVerifier, UserInfo,
};
pub use corelog_protocol::scram::Mechanism;
