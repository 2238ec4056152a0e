//! Indexes the ACL rules, so that the rules for a given principal and name can be found without scanning or allocating.

use std::sync::Arc;

use corelog_protocol::access::{
    Pattern, Principal, RESOURCE_NAME_BYTES_MAX, ResourceKind, Rule, WILDCARD,
};
use rpds::RedBlackTreeMapSync;

/// Rules by the name in their pattern. Each list is sorted and never empty.
type RulesByName = RedBlackTreeMapSync<Box<str>, Arc<Vec<Rule>>>;

/// All rules, indexed by principal, then by kind, pattern type and name. This matches the sort order of [`Rule`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct RuleIndex {
    /// The rules of each principal. Principals without rules have no entry.
    by_principal: RedBlackTreeMapSync<Principal, PrincipalRules>,
    /// Number of rules that name a host.
    host_rules: usize,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct PrincipalRules {
    topics: KindRules,
    groups: KindRules,
    cluster: KindRules,
    transactional_ids: KindRules,
}

/// The rules of one principal for one kind of resource.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct KindRules {
    literal: RulesByName,
    prefixed: RulesByName,
}

impl RuleIndex {
    /// Adds a rule. Returns false if it already exists.
    pub fn insert(&mut self, rule: &Rule) -> bool {
        let is_new = self.edit_list(rule, |list| {
            list.binary_search(rule).map_err(|at| list.insert(at, rule.clone())).is_err()
        });
        self.host_rules += usize::from(is_new && rule.host.is_some());
        is_new
    }

    /// Removes a rule. Returns false if it does not exist.
    pub fn remove(&mut self, rule: &Rule) -> bool {
        let existed =
            self.edit_list(rule, |list| list.binary_search(rule).map(|at| list.remove(at)).is_ok());
        self.host_rules -= usize::from(existed && rule.host.is_some());
        existed
    }

    /// Edits the list in which `rule` belongs. Drops any list that becomes empty and any principal that has no rules
    /// left, so that equal sets of rules have equal indexes.
    fn edit_list(&mut self, rule: &Rule, edit: impl FnOnce(&mut Vec<Rule>) -> bool) -> bool {
        let mut rules = self.by_principal.get(&rule.principal).cloned().unwrap_or_default();
        let of_kind = rules.of_kind_mut(rule.kind);
        let (by_name, name) = match &rule.pattern {
            Pattern::Literal(name) => (&mut of_kind.literal, name),
            Pattern::Prefixed(prefix) => (&mut of_kind.prefixed, prefix),
        };
        let mut list = by_name.get(name).map_or(Vec::new(), |list| list.to_vec());
        if !edit(&mut list) {
            return false;
        }
        if list.is_empty() {
            by_name.remove_mut(name);
        } else {
            by_name.insert_mut(name.clone(), Arc::new(list));
        }
        if rules == PrincipalRules::default() {
            self.by_principal.remove_mut(&rule.principal);
        } else {
            self.by_principal.insert_mut(rule.principal.clone(), rules);
        }
        true
    }

    pub fn has_host_rules(&self) -> bool {
        self.host_rules > 0
    }

    /// All rules, sorted.
    pub fn all(&self) -> impl Iterator<Item = &Rule> {
        self.by_principal.values().flat_map(PrincipalRules::all)
    }

    /// The rules that name this principal, sorted.
    pub fn of_principal(&self, principal: &Principal) -> impl Iterator<Item = &Rule> {
        self.by_principal.get(principal).into_iter().flat_map(PrincipalRules::all)
    }

    pub fn get(&self, principal: &str, kind: ResourceKind) -> Option<&KindRules> {
        self.by_principal.get(principal).map(|rules| rules.of_kind(kind))
    }
}

impl PrincipalRules {
    fn of_kind(&self, kind: ResourceKind) -> &KindRules {
        match kind {
            ResourceKind::Topic => &self.topics,
            ResourceKind::Group => &self.groups,
            ResourceKind::Cluster => &self.cluster,
            ResourceKind::TransactionalId => &self.transactional_ids,
        }
    }

    fn of_kind_mut(&mut self, kind: ResourceKind) -> &mut KindRules {
        match kind {
            ResourceKind::Topic => &mut self.topics,
            ResourceKind::Group => &mut self.groups,
            ResourceKind::Cluster => &mut self.cluster,
            ResourceKind::TransactionalId => &mut self.transactional_ids,
        }
    }

    fn all(&self) -> impl Iterator<Item = &Rule> {
        ResourceKind::ALL.iter().flat_map(|&kind| self.of_kind(kind).all())
    }
}

impl KindRules {
    pub fn all(&self) -> impl Iterator<Item = &Rule> {
        self.literal.values().chain(self.prefixed.values()).flat_map(|list| list.iter())
    }

    /// The rules whose pattern matches this name, most specific first: the literal name, then its prefixes from longest
    /// to shortest, then the wildcard. This takes at most 251 lookups, however long the name is.
    pub fn matching<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Rule> {
        let longest =
            if self.prefixed.is_empty() { 0 } else { name.len().min(RESOURCE_NAME_BYTES_MAX) };
        let prefixed =
            (1..=longest).rev().filter_map(move |len| self.prefixed.get(name.get(..len)?));
        let (literal, wildcard) = (self.literal.get(name), self.literal.get(WILDCARD));
        literal.into_iter().chain(prefixed).chain(wildcard).flat_map(|list| list.iter())
    }
}
