//! Reports on the users and ACL rules of a cluster with a key.

use corelog::access::{self, BuiltInRole, Membership, NameError, Pattern, Principal, UserInfo};

use crate::{ErrorKind, Operation, Result, Session, input, results};

results! {
    struct User(user: &UserInfo, memberships: &[Membership]) {
        name: String = user.name.clone(),
        roles: Vec<String> = memberships
            .iter()
            .filter(|membership| membership.member.user_name() == Some(&user.name))
            .filter_map(|membership| membership.role.role_name().map(String::from))
            .collect(),
        mechanisms: Vec<&'static str> = user.passwords.iter().map(|password| password.mechanism.name()).collect(),
        old_password_until_ms: Option<i64> =
            user.passwords.iter().filter_map(|password| password.previous_until_ms).max(),
    }

    struct ListedRule(rule: &access::Rule) {
        principal: String = rule.principal.as_str().into(),
        permission: &'static str = rule.permission.name(),
        operation: &'static str = rule.operation.name(),
        kind: &'static str = rule.kind.name(),
        name: String = rule.pattern.name().into(),
        /// Whether the rule applies to all names that begin with `name`.
        prefixed: bool = matches!(rule.pattern, Pattern::Prefixed(_)),
        /// The client host that the rule applies to. Null means any host.
        host: Option<String> = rule.host.map(|host| host.to_string()),
    }
}

/// Parses a principal. The `User:` prefix is optional.
pub fn principal(text: &str) -> Result<Principal, NameError> {
    match text.starts_with("User:") || text.starts_with("Role:") {
        true => Principal::parse(text),
        false => Principal::parse(&format!("User:{text}")),
    }
}

input! {
    /// List the users with their roles.
    pub struct ListUsers {}
}

impl Operation for ListUsers {
    type Output = Vec<User>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let users = session.admin.list_users()?;
        let memberships = session.admin.list_role_members()?;
        Ok(users.iter().map(|user| User::of(user, &memberships)).collect())
    }
}

input! {
    /// List the ACL rules.
    pub struct ListRules {
        /// List only the rules that apply to this principal: its own, those of its roles, and those for everyone.
        pub principal: Option<String>,
    }
}

impl Operation for ListRules {
    type Output = Vec<ListedRule>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let mut rules = session.admin.list_rules()?;
        if let Some(text) = &self.principal {
            let principal = principal(text)
                .map_err(|error| ErrorKind::Input.error(error, "name a user or a role"))?;
            let mut applicable = vec![principal.clone(), Principal::everyone()];
            for Membership { role, member } in session.admin.list_role_members()? {
                applicable.extend((member == principal).then_some(role));
            }
            rules.retain(|rule| applicable.contains(&rule.principal));

            for role in
                BuiltInRole::ALL.into_iter().filter(|role| applicable.contains(&role.principal()))
            {
                session.warn(format!(
                    "{principal} also has the rights of the built-in role {}",
                    role.name()
                ));
            }
        }
        Ok(rules.iter().map(ListedRule::of).collect())
    }
}
