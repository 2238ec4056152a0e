//! `corelog grant`, `revoke`, `role` and `acl`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use clap::{Args, Subcommand};
use corelog::Admin;
use corelog::access::{
    AccessDecision, AccessEdit, AccessQuestion, BuiltInRole, Membership, Pattern, Principal,
    ResourceKind, Rule,
};
use corelog_admin::access::{ListRules, ListedRule};
use corelog_protocol::command;
use serde_json::{Value, json};

use super::report_brokers_behind;
use super::rights::{Right, Rights};
use crate::context::Context;
use crate::failure::{Exit, Failure, Result};
use crate::operation::Runner;
use crate::output::{Output, row, table};

#[derive(Args, Debug)]
pub struct Change {
    /// A user's name, Role:NAME, CN=NAME, URI=NAME or the whole subject for a certificate, JWT=SUBJECT for a token, or *
    /// for all.
    #[arg(value_parser = super::principal)]
    principal: Principal,
    #[command(flatten)]
    rights: Rights,
}

#[derive(Subcommand, Debug)]
pub enum RoleCommand {
    /// List the roles with their members.
    List,
    /// Add members to a role. Give the role its permissions with `corelog grant Role:NAME`.
    Add(Members),
    /// Remove members from a role.
    Remove(Members),
}

#[derive(Args, Debug)]
pub struct Members {
    /// Name of the role. Built in: admin, operator and monitor.
    #[arg(value_parser = super::name)]
    role: String,
    /// User names, CN=NAME or URI=NAME for certificates, or JWT=SUBJECT for tokens.
    #[arg(required = true, value_parser = super::principal)]
    members: Vec<Principal>,
}

#[derive(Subcommand, Debug)]
pub enum AclCommand {
    List(ListRules),
    /// Show whether a request would be allowed, and the rule that decides it.
    Explain {
        /// A user's name, CN=NAME or URI=NAME for a certificate, or JWT=SUBJECT for a token.
        #[arg(value_parser = super::principal)]
        principal: Principal,
        /// The permission to check, as in write:topic:orders, read:group:shop or alter:cluster.
        #[arg(value_name = "OPERATION:KIND:NAME", value_parser = Right::parse)]
        right: Right,
        /// IP address of the client. Without it, rules that name a host are ignored.
        #[arg(long, value_name = "ADDRESS")]
        host: Option<IpAddr>,
    },
}

/// ACL rules and memberships that one command adds or removes.
pub struct Entries {
    rules: Vec<Rule>,
    memberships: Vec<Membership>,
}

impl Entries {
    pub fn of(principal: &Principal, rights: &Rights) -> Result<Self> {
        Ok(Self { rules: rights.rules(principal)?, memberships: rights.memberships(principal)? })
    }

    pub fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.memberships.is_empty()
    }

    pub fn additions(&self) -> Vec<AccessEdit> {
        self.edits(AccessEdit::AddRule, AccessEdit::AddMember)
    }

    fn edits(
        &self,
        of_rule: fn(Rule) -> AccessEdit,
        of_membership: fn(Membership) -> AccessEdit,
    ) -> Vec<AccessEdit> {
        let rules = self.rules.iter().cloned().map(of_rule);
        rules.chain(self.memberships.iter().cloned().map(of_membership)).collect()
    }

    /// One line for each entry.
    fn lines(&self) -> Vec<String> {
        let memberships = self.memberships.iter().map(|it| format!("{} in {}", it.member, it.role));
        self.rules.iter().map(Rule::to_string).chain(memberships).collect()
    }
}

impl Change {
    fn entries(&self) -> Result<Entries> {
        let entries = Entries::of(&self.principal, &self.rights)?;
        if entries.is_empty() {
            return Err(Failure::new(Exit::Input, "the command names no right")
                .fix("add --produce, --consume, --group, --work, --role, --allow or --deny"));
        }
        Ok(entries)
    }
}

impl Members {
    fn entries(&self) -> Result<Entries> {
        let memberships =
            self.members.iter().map(|member| Membership::new(&self.role, member.clone()));
        Ok(Entries { rules: Vec::new(), memberships: memberships.collect::<Result<_, _>>()? })
    }
}

pub fn grant(context: &Context, output: &mut Output, change: &Change) -> Result<()> {
    add(context, output, &change.entries()?)
}

pub fn revoke(context: &Context, output: &mut Output, change: &Change) -> Result<()> {
    remove(context, output, change.entries()?)
}

fn add(context: &Context, output: &mut Output, entries: &Entries) -> Result<()> {
    let admin = context.connect_admin()?;
    apply(output, &admin, "added", entries, &entries.additions())?;
    let principals = entries.rules.iter().map(|rule| &rule.principal);
    let principals = principals.chain(entries.memberships.iter().map(|it| &it.member));
    warn_of_missing_users(output, &admin, principals);
    warn_of_roles_without_rules(output, &admin, &entries.memberships);
    Ok(())
}

/// Warns about rules and memberships that name a nonexistent user. Such entries are valid, but usually indicate a typo.
/// The change has already been made, so a failure to list the users does not matter.
pub fn warn_of_missing_users<'a>(
    output: &Output,
    admin: &Admin,
    principals: impl IntoIterator<Item = &'a Principal>,
) {
    let Ok(users) = admin.list_users() else { return };
    let mut missing: Vec<_> = principals.into_iter().filter_map(Principal::user_name).collect();
    missing.dedup();
    for name in missing.into_iter().filter(|name| !users.iter().any(|user| user.name == *name)) {
        let add = command!("corelog user add {}", name);
        output.warn(format!("user {name} does not exist yet: add it with {add}"));
    }
}

/// Warns about memberships in roles that have no rules. Roles are not created explicitly, so a typo in a role name
/// would otherwise go unnoticed.
fn warn_of_roles_without_rules(output: &Output, admin: &Admin, memberships: &[Membership]) {
    for role in memberships.iter().map(|membership| &membership.role) {
        if role.role_name().and_then(BuiltInRole::from_name).is_none()
            && let Ok(rules) = admin.list_rules()
            && !rules.iter().any(|rule| rule.principal == *role)
        {
            output.warn(format!("{role} is not built in and has no rules yet: it allows nothing"));
        }
    }
}

/// Removes entries, and reports any that do not exist. The broker ignores the removal of a missing entry, and an
/// operator must not mistake that for a revocation.
fn remove(context: &Context, output: &mut Output, wanted: Entries) -> Result<()> {
    let admin = context.connect_admin()?;
    let stored = list_entries(&admin)?;
    let (rules, missing_rules) = wanted.rules.into_iter().partition(|it| stored.rules.contains(it));
    let (memberships, missing_memberships) =
        wanted.memberships.into_iter().partition(|it| stored.memberships.contains(it));
    let found = Entries { rules, memberships };
    let missing = Entries { rules: missing_rules, memberships: missing_memberships }.lines();
    if found.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("not found: {}", missing.join("; ")))
            .fix("name them as `corelog acl list` and `corelog role list` show them"));
    }
    missing.iter().for_each(|line| output.warn(format!("not found: {line}")));
    let edits = found.edits(AccessEdit::RemoveRule, AccessEdit::RemoveMember);
    apply(output, &admin, "removed", &found, &edits)
}

fn apply(
    output: &mut Output,
    admin: &Admin,
    verb: &str,
    entries: &Entries,
    edits: &[AccessEdit],
) -> Result<()> {
    let reply = admin.change_access(edits)?;
    let brokers_behind = report_brokers_behind(output.json, &reply);
    if output.json {
        let membership =
            |it: &Membership| json!({ "role": it.role.role_name(), "member": it.member.as_str() });
        return output.json(&json!({
            "rules": entries.rules.iter().map(ListedRule::of).collect::<Vec<_>>(),
            "memberships": entries.memberships.iter().map(membership).collect::<Value>(),
            "brokers_behind": brokers_behind,
        }));
    }
    entries.lines().iter().try_for_each(|line| writeln!(output, "{verb}: {line}"))
}

fn list_entries(admin: &Admin) -> Result<Entries> {
    let rules = admin.list_rules()?;
    Ok(Entries { rules, memberships: admin.list_role_members()? })
}

pub fn role(context: &Context, output: &mut Output, command: &RoleCommand) -> Result<()> {
    match command {
        RoleCommand::List => list_roles(context, output),
        RoleCommand::Add(members) => add(context, output, &members.entries()?),
        RoleCommand::Remove(members) => remove(context, output, members.entries()?),
    }
}

#[derive(Default)]
struct Role<'a> {
    rules: usize,
    members: Vec<&'a str>,
}

fn list_roles(context: &Context, output: &mut Output) -> Result<()> {
    let stored = list_entries(&context.connect_admin()?)?;
    let mut roles = BTreeMap::from(BuiltInRole::ALL.map(|role| (role.name(), Role::default())));
    for name in stored.rules.iter().filter_map(|rule| rule.principal.role_name()) {
        roles.entry(name).or_default().rules += 1;
    }
    for Membership { role, member } in &stored.memberships {
        roles
            .entry(role.role_name().unwrap_or_default())
            .or_default()
            .members
            .push(member.as_str());
    }
    let is_built_in = |name| BuiltInRole::from_name(name).is_some();
    if output.json {
        let roles = roles.iter().map(|(name, role)| {
            json!({ "name": name, "built_in": is_built_in(name), "rules": role.rules, "members": role.members })
        });
        return output.json(&roles.collect::<Value>());
    }
    let columns = ["ROLE", "KIND", ">RULES", "MEMBERS"];
    let rows = roles.iter().map(|(name, role)| {
        let kind = if is_built_in(name) { "built in" } else { "custom" };
        row![name, kind, role.rules, role.members.join(", ")]
    });
    output.table(&columns, rows)
}

pub fn acl(runner: Runner<'_>, command: AclCommand) -> Result<()> {
    match command {
        AclCommand::List(list) => runner.report(&list, Failure::from, |rules| rules_text(rules)),
        AclCommand::Explain { principal, right, host } => {
            if !principal.is_identity() {
                return Err(Failure::new(Exit::Input, format!("no client logs in as {principal}"))
                    .fix("name a user, a certificate or a token"));
            }
            let Pattern::Literal(name) = right.pattern else {
                return Err(Failure::new(
                    Exit::Input,
                    "a request names one resource, not a prefix",
                ));
            };
            // If no host is given, use the unspecified address, which no client has.
            let host = host.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            let (operation, kind, name) = (right.operation, right.kind, name.into());
            explain(
                runner.context,
                runner.output,
                &AccessQuestion { principal, host, operation, kind, name },
            )
        }
    }
}

fn rules_text(rules: &[ListedRule]) -> String {
    let columns = ["PRINCIPAL", "PERMISSION", "OPERATION", "KIND", "NAME", "HOST"];
    let rows = rules.iter().map(|rule| {
        let pattern = format!("{}{}", rule.name, if rule.prefixed { "*" } else { "" });
        let name = if rule.kind == ResourceKind::Cluster.name() { "-" } else { &pattern };
        let host = rule.host.as_deref().unwrap_or("any");
        row![rule.principal, rule.permission, rule.operation, rule.kind, name, host]
    });
    table(&columns, rows)
}

fn explain(context: &Context, output: &mut Output, question: &AccessQuestion) -> Result<()> {
    let decision = context.connect_admin()?.explain_access(question)?;
    if !output.json {
        return output.line(&decision.to_string());
    }
    let (rule, role) = match &decision {
        AccessDecision::Rule(rule) => (Some(ListedRule::of(rule)), None),
        AccessDecision::BuiltInRole(role) => (None, Some(role.name())),
        AccessDecision::NoRule | AccessDecision::InternalTopic => (None, None),
    };
    output.json(&json!({
        "allowed": decision.is_allowed(), "reason": decision.to_string(), "rule": rule, "built_in_role": role,
    }))
}
