//! ACL rules and their parts. All numeric values match the Kafka protocol.

use std::fmt;
use std::net::IpAddr;

use super::{NameError, Principal};

/// The name of the only [`ResourceKind::Cluster`] resource, as in Kafka.
pub const CLUSTER_NAME: &str = "kafka-cluster";

/// The literal pattern that matches every name.
pub const WILDCARD: &str = "*";

/// Maximum length of the name in a [`Pattern`]. No topic, group or queue name is longer than this.
pub const RESOURCE_NAME_BYTES_MAX: usize = 249;

macro_rules! numbered {
    ($(#[$doc:meta])* $enum:ident { $( $(#[$variant_doc:meta])* $name:ident = $number:literal, )* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[repr(u8)]
        pub enum $enum {
            $( $(#[$variant_doc])* $name = $number, )*
        }

        impl $enum {
            /// All values, ordered by number.
            pub const ALL: &'static [Self] = &[$( Self::$name, )*];

            /// The number that stands for this value in both the native and the Kafka protocol.
            #[must_use]
            pub const fn to_wire(self) -> u8 {
                self as u8
            }

            /// Returns the value with this number.
            #[must_use]
            pub const fn from_wire(number: u8) -> Option<Self> {
                match number {
                    $( $number => Some(Self::$name), )*
                    _ => None,
                }
            }

            /// The name, as Kafka's tools write it.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $( Self::$name => stringify!($name), )* }
            }

            /// Returns the value with this name. Ignores case, hyphens and underscores.
            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                let name = name.replace(['-', '_'], "");
                Self::ALL.iter().copied().find(|value| value.name().eq_ignore_ascii_case(&name))
            }
        }

        impl fmt::Display for $enum {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.name())
            }
        }
    };
}

numbered! {
    /// An operation on a resource. A request needs permission for its operation.
    Operation {
        /// In an ACL rule, matches every operation.
        All = 2,
        /// Fetching from a topic, and being a member of a group or a worker of a queue.
        Read = 3,
        /// Producing to a topic.
        Write = 4,
        /// Creating a topic. On the cluster: creating any topic.
        Create = 5,
        /// Deleting a topic, its records, a group or a queue.
        Delete = 6,
        /// Adding partitions to a topic. On the cluster: changing users, roles and ACL rules.
        Alter = 7,
        /// Seeing that a resource exists, and its state.
        Describe = 8,
        /// This operation is stored only for Kafka's tools. No request needs it, because brokers authenticate with the
        /// cluster key.
        ClusterAction = 9,
        /// Reading configs.
        DescribeConfigs = 10,
        /// Changing configs. On the cluster: operations such as a drain.
        AlterConfigs = 11,
        /// On the cluster: getting a producer id.
        IdempotentWrite = 12,
    }
}

numbered! {
    /// The kind of a resource.
    ResourceKind {
        /// A topic.
        Topic = 2,
        /// A consumer group, or a queue.
        Group = 3,
        /// The cluster. Its name is [`CLUSTER_NAME`].
        Cluster = 4,
        /// The id of a transactional producer.
        TransactionalId = 5,
    }
}

numbered! {
    /// The effect of an ACL rule.
    Permission {
        /// Takes precedence over every allow rule.
        Deny = 2,
        /// Applies unless a deny rule matches.
        Allow = 3,
    }
}

/// A set of operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Operations(u16);

impl Operations {
    /// The empty set.
    pub const NONE: Self = Self(0);

    /// Every operation that a request can need. [`Operation::All`] is not one of them.
    pub const ALL: Self = Self(0b1_1111_1111_1000);

    /// The set of these operations.
    #[must_use]
    pub fn of(operations: &[Operation]) -> Self {
        operations.iter().fold(Self::NONE, |set, &operation| set.union(Self::from(operation)))
    }

    /// Whether the set contains this operation. For [`Operation::All`], whether it contains every operation.
    #[inline]
    #[must_use]
    pub fn contains(self, operation: Operation) -> bool {
        let wanted = Self::from(operation).0;
        self.0 & wanted == wanted
    }

    /// The operations that are in either set.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The operations that are in both sets.
    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl From<Operation> for Operations {
    #[inline]
    fn from(operation: Operation) -> Self {
        match operation {
            Operation::All => Self::ALL,
            one => Self(1 << one.to_wire()),
        }
    }
}

/// The resource names that an ACL rule applies to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Pattern {
    /// Exactly this name. [`WILDCARD`] matches every name.
    Literal(Box<str>),
    /// Every name that begins with this text.
    Prefixed(Box<str>),
}

impl Pattern {
    /// Parses the short form produced by `Display`: `orders` is literal, `orders*` is a prefix, and `*` is the
    /// wildcard.
    #[must_use]
    pub fn from_text(text: &str) -> Self {
        match text.strip_suffix(WILDCARD) {
            Some(prefix) if !prefix.is_empty() => Self::Prefixed(prefix.into()),
            _ => Self::Literal(text.into()),
        }
    }

    /// The pattern for an ACL rule on the cluster.
    #[must_use]
    pub fn cluster() -> Self {
        Self::Literal(CLUSTER_NAME.into())
    }

    /// Builds a pattern from Kafka's numeric pattern type and a name.
    #[must_use]
    pub fn from_wire(pattern_type: u8, name: &str) -> Option<Self> {
        match pattern_type {
            3 => Some(Self::Literal(name.into())),
            4 => Some(Self::Prefixed(name.into())),
            _ => None,
        }
    }

    /// Kafka's numeric pattern type.
    #[must_use]
    pub const fn pattern_type(&self) -> u8 {
        match self {
            Self::Literal(_) => 3,
            Self::Prefixed(_) => 4,
        }
    }

    /// The name or the prefix.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Literal(name) | Self::Prefixed(name) => name,
        }
    }

    /// Whether the pattern applies to the resource with this name.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        match self {
            Self::Literal(literal) => **literal == *WILDCARD || **literal == *name,
            Self::Prefixed(prefix) => name.starts_with(&**prefix),
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Literal(name) => f.pad(name),
            Self::Prefixed(prefix) => f.pad(&format!("{prefix}{WILDCARD}")),
        }
    }
}

/// An ACL rule, which allows or denies an operation. Rules are sorted by their fields, in declaration order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rule {
    /// An identity, a role, or everyone.
    pub principal: Principal,
    /// The kind of the resources.
    pub kind: ResourceKind,
    /// The names of the resources.
    pub pattern: Pattern,
    /// The operation that is allowed or denied.
    pub operation: Operation,
    /// Whether the rule allows or denies.
    pub permission: Permission,
    /// Restricts the rule to clients with this address. With `None`, it applies to all clients.
    pub host: Option<IpAddr>,
}

impl Rule {
    /// A rule that allows an operation from every host.
    #[must_use]
    pub fn allow(
        principal: Principal,
        operation: Operation,
        kind: ResourceKind,
        pattern: Pattern,
    ) -> Self {
        Self { principal, kind, pattern, operation, permission: Permission::Allow, host: None }
    }

    /// A rule that denies an operation from every host.
    #[must_use]
    pub fn deny(
        principal: Principal,
        operation: Operation,
        kind: ResourceKind,
        pattern: Pattern,
    ) -> Self {
        Self { permission: Permission::Deny, ..Self::allow(principal, operation, kind, pattern) }
    }

    /// Checks the pattern, as the broker does.
    ///
    /// # Errors
    /// If the name is empty or too long, or contains a control character. Also fails if a rule on the cluster uses any
    /// name other than the cluster's.
    pub fn check(&self) -> Result<(), NameError> {
        let name = self.pattern.name();
        if !(1..=RESOURCE_NAME_BYTES_MAX).contains(&name.len()) {
            return Err(NameError { rule: "the resource name of a rule has 1 to 249 bytes" });
        }
        if name.chars().any(char::is_control) {
            return Err(NameError {
                rule: "the resource name of a rule has no control characters",
            });
        }
        if self.kind == ResourceKind::Cluster && !self.pattern.matches(CLUSTER_NAME) {
            return Err(NameError { rule: "the resource name of the cluster is kafka-cluster" });
        }
        Ok(())
    }

    /// The operations that the rule allows or denies.
    ///
    /// As in Kafka, an allowed Read, Write, Delete or Alter implies Describe, and an allowed AlterConfigs implies
    /// DescribeConfigs. A denial implies nothing.
    #[must_use]
    pub fn operations(&self) -> Operations {
        use Operation::{Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
        match (self.permission, self.operation) {
            (Permission::Allow, Read | Write | Delete | Alter) => {
                Operations::of(&[self.operation, Describe])
            }
            (Permission::Allow, AlterConfigs) => Operations::of(&[AlterConfigs, DescribeConfigs]),
            _ => self.operation.into(),
        }
    }

    /// Whether the rule applies to a client with this address. An IPv4 address also matches its IPv4-mapped IPv6 form.
    #[must_use]
    pub fn applies_to_host(&self, host: IpAddr) -> bool {
        self.host.is_none_or(|own| own.to_canonical() == host.to_canonical())
    }
}

/// Formats as, for example, `allow User:shop Write on Topic orders* from 10.0.0.7`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.permission == Permission::Allow { "allow" } else { "deny" };
        write!(f, "{verb} {} {} on {}", self.principal, self.operation, self.kind)?;
        if self.kind != ResourceKind::Cluster {
            write!(f, " {}", self.pattern)?;
        }
        self.host.map_or(Ok(()), |host| write!(f, " from {host}"))
    }
}

/// The permission that a denied request lacked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Denial {
    /// The identity of the client.
    pub principal: Principal,
    /// The operation that the request needs.
    pub operation: Operation,
    /// The kind of the resource.
    pub kind: ResourceKind,
    /// The resource name as given in the request, not validated. Empty if the request identified the resource only by
    /// id and the client must not learn the resource's name.
    pub name: String,
}

/// Formats as, for example, `User:shop lacks Write on Topic "orders"`. The name is escaped.
impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} lacks {} on ", self.principal, self.operation)?;
        match self.kind {
            ResourceKind::Cluster => write!(f, "Cluster"),
            kind if self.name.is_empty() => write!(f, "this {kind}"),
            kind => write!(f, "{kind} {:?}", self.name),
        }
    }
}
