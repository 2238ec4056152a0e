//! Quotas for users, client ids and topics. Only user quotas need a cluster key.

use std::net::IpAddr;

use corelog::access::{
    AccessChangeReply, NameError, Pattern, Principal, Quota, QuotaEntity, QuotaKind,
};
use corelog_protocol::command;

use crate::units::Bytes;
use crate::{
    Change, Error, ErrorKind, Operation, Preview, Result, Session, access, input, results,
};

results! {
    struct ListedQuota(quota: &Quota, used: Option<u64>) {
        #[serde(skip_serializing_if = "Option::is_none")]
        principal: Option<String> = quota.entity.user().map(ToString::to_string),
        #[serde(skip_serializing_if = "Option::is_none")]
        client: Option<String> = quota.entity.client_id().map(String::from),
        #[serde(skip_serializing_if = "Option::is_none")]
        topic: Option<String> = quota.entity.topics().map(ToString::to_string),
        quota: &'static str = quota.kind.name(),
        limit: u64 = quota.limit,
        /// The bytes in use, as of a few seconds ago. Set only for disk quotas.
        #[serde(skip_serializing_if = "Option::is_none")]
        used: Option<u64>,
        #[serde(skip)]
        source: Quota = quota.clone(),
    }

    struct ChangedQuotas(quotas: &[Quota], reply: &AccessChangeReply) {
        quotas: Vec<ListedQuota> = quotas.iter().map(|quota| ListedQuota::of(quota, None)).collect(),
        /// The brokers that have not confirmed the change.
        brokers_behind: Vec<u32> = reply.brokers_behind.iter().map(|broker| broker.0).collect(),
    }
}

// The entity that a command applies to. A doc comment here would replace the command's help text.
#[derive(clap::Args, Clone, Debug, serde::Deserialize, schemars::JsonSchema)]
struct Selection {
    /// A user, CN=NAME, URI=NAME or JWT=SUBJECT. '*' is the default for each user.
    principal: Option<String>,
    /// Kafka's client.id, or the name of a native client. '*' is the default for each id. If a user is given, applies
    /// only to that user's clients.
    #[arg(long, value_name = "ID")]
    client: Option<String>,
    /// A topic, or a prefix such as 'logs-*', which covers all matching topics together.
    #[arg(long, value_name = "TOPIC")]
    topic: Option<String>,
}

impl Selection {
    fn entity(&self) -> Result<Option<QuotaEntity>> {
        let user = self.principal.as_deref().map(access::principal).transpose().map_err(invalid)?;
        match (user, self.client.as_deref(), self.topic.as_deref()) {
            (user, None, None) => Ok(user.map(QuotaEntity::User)),
            (user, Some(id), None) => Ok(Some(QuotaEntity::Client { user, id: id.into() })),
            (None, None, Some(topic)) => Ok(Some(QuotaEntity::Topics(Pattern::from_text(topic)))),
            _ => Err(ErrorKind::Input
                .error("the quota of a topic applies to all clients", "name only the topic")),
        }
    }

    fn required_entity(&self) -> Result<QuotaEntity> {
        let missing =
            || ErrorKind::Input.error("a quota needs an owner", "name a user, --client or --topic");
        self.entity()?.ok_or_else(missing)
    }
}

fn invalid(error: NameError) -> Error {
    ErrorKind::Input.error(error, "see `corelog quota set --help`")
}

input! {
    /// List the quotas, including the current usage of disk quotas.
    ///
    /// Given a user, a client id or a topic, lists only the quotas that apply to it: its own or the defaults.
    pub struct ListQuotas {
        #[command(flatten)]
        #[serde(flatten)]
        selection: Selection,
    }
}

impl Operation for ListQuotas {
    type Output = Vec<ListedQuota>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let mut quotas = session.admin.list_quotas()?;
        if let Some(entity) = self.selection.entity()? {
            quotas = in_force(&quotas, &entity);
        }

        let uses = session.admin.list_disk_quota_uses()?;
        let with_use = |quota: &Quota| {
            let used = uses.iter().find(|used| Some(&used.topics) == quota.entity.topics());
            ListedQuota::of(quota, used.map(|used| used.bytes))
        };
        Ok(quotas.iter().map(with_use).collect())
    }
}

/// For a topic, returns all quotas that cover it. For a client, returns the most specific quota of each kind.
fn in_force(quotas: &[Quota], entity: &QuotaEntity) -> Vec<Quota> {
    if let Some(wanted) = entity.topics() {
        let covers = |quota: &&Quota| {
            quota.entity.topics().is_some_and(|pattern| pattern.matches(wanted.name()))
        };
        return quotas.iter().filter(covers).cloned().collect();
    }

    let candidates = QuotaEntity::candidates(entity.user(), entity.client_id());
    let find = |entity: &QuotaEntity, kind| {
        quotas.iter().find(|quota| quota.entity == *entity && quota.kind == kind)
    };
    let of_kind = |kind| candidates.iter().find_map(|entity| find(entity, kind));
    QuotaKind::ALL.into_iter().filter_map(of_kind).cloned().collect()
}

input! {
    /// Limit a user, a client id, or the disk space of topics. Other quotas are left unchanged.
    ///
    /// Example: corelog quota set shop --bytes-in 10MiB --connections 100
    ///
    /// Example: corelog quota set --topic 'logs-*' --disk 500GiB
    pub struct SetQuotas {
        #[command(flatten)]
        #[serde(flatten)]
        selection: Selection,
        /// Bytes that may be produced per second, on each broker, as in 10MiB.
        #[arg(long, value_name = "SIZE")]
        bytes_in: Option<Bytes>,
        /// Bytes that may be fetched per second, on each broker.
        #[arg(long, value_name = "SIZE")]
        bytes_out: Option<Bytes>,
        /// Requests per second, on each broker. Each batch counts as one request. Heartbeats, commits and
        /// acknowledgments are free.
        #[arg(long, value_name = "NUMBER")]
        requests: Option<u64>,
        /// Estimated CPU time for requests, in percent of one core, on each broker.
        #[arg(long, value_name = "NUMBER")]
        cpu_percent: Option<u64>,
        /// Open connections of a user, on each broker. A client has one for each shard that it uses.
        #[arg(long, value_name = "NUMBER")]
        connections: Option<u64>,
        /// New producer ids per minute, on each broker. At startup, a producer needs one id for each partition.
        #[arg(long, value_name = "NUMBER")]
        producer_ids: Option<u64>,
        /// Total partitions in the topics that a user has created, across the whole cluster.
        #[arg(long, value_name = "NUMBER")]
        partitions: Option<u64>,
        /// Size of the topics' records across the whole cluster, counting one replica. At this size, the topics refuse
        /// new records.
        #[arg(long, value_name = "SIZE")]
        disk: Option<Bytes>,
    }
}

impl SetQuotas {
    fn quotas(&self) -> Result<Vec<Quota>> {
        let entity = self.selection.required_entity()?;

        // Accounts are shown as `loader-*@10.0.0.7`. A quota with such a name would match no client.
        if let Some(id) = entity.client_id().filter(|id| is_account_name(id)) {
            return Err(ErrorKind::Input.error(
                format!(
                    "{id:?} names an account or a prefix, but a quota applies to one client id"
                ),
                "give an id as `corelog clients` shows it, or '*' for each id",
            ));
        }

        let limit_of = |kind| match kind {
            QuotaKind::BytesIn => self.bytes_in.map(|size| size.bytes),
            QuotaKind::BytesOut => self.bytes_out.map(|size| size.bytes),
            QuotaKind::Requests => self.requests,
            QuotaKind::CpuPercent => self.cpu_percent,
            QuotaKind::Connections => self.connections,
            QuotaKind::ProducerIds => self.producer_ids,
            QuotaKind::Partitions => self.partitions,
            QuotaKind::Disk => self.disk.map(|size| size.bytes),
        };
        let quota_of = |kind| Some(Quota { entity: entity.clone(), kind, limit: limit_of(kind)? });
        let quotas: Vec<_> = QuotaKind::ALL.into_iter().filter_map(quota_of).collect();

        if quotas.is_empty() {
            return Err(ErrorKind::Input
                .error("no limit is given", "add one, such as --bytes-in or --disk"));
        }
        quotas.iter().try_for_each(Quota::check).map_err(invalid)?;
        Ok(quotas)
    }
}

fn is_account_name(id: &str) -> bool {
    let has_address = id.rsplit_once('@').is_some_and(|(_, host)| host.parse::<IpAddr>().is_ok());
    has_address || id != "*" && id.ends_with('*')
}

impl Operation for SetQuotas {
    type Output = ChangedQuotas;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let quotas = self.quotas()?;
        let reply = session.admin.set_quotas(&quotas)?;

        // A quota for a nonexistent user is valid, but usually a typo. The change has already been made, so a failure
        // to list the users is not an error.
        if let Some(name) = self.selection.required_entity()?.user().and_then(Principal::user_name)
            && let Ok(users) = session.admin.list_users()
            && !users.iter().any(|user| user.name == name)
        {
            let add = command!("corelog user add {}", name);
            session.warn(format!("user {name} does not exist yet: add it with {add}"));
        }
        Ok(changed(session, &quotas, &reply))
    }
}

impl Change for SetQuotas {
    fn preview(&self, _: &Session) -> Result<Preview> {
        self.quotas().map(|_| Preview::default())
    }
}

input! {
    /// Remove the quotas of a user, a client id or topics. The defaults then apply.
    pub struct RemoveQuotas {
        #[command(flatten)]
        #[serde(flatten)]
        selection: Selection,
        /// The quotas to remove, such as bytes-in. Default: all.
        #[arg(value_name = "QUOTA")]
        #[serde(default, deserialize_with = "crate::operation::non_empty")]
        quotas: Vec<String>,
    }
}

impl RemoveQuotas {
    /// Finds the quotas to remove, and fails if there are none. The broker would silently ignore a missing quota, which
    /// could hide a mistyped name.
    fn find(&self, session: &Session) -> Result<(QuotaEntity, Vec<Quota>)> {
        let is_kind = |name: &str| QuotaKind::ALL.iter().any(|kind| kind.name() == name);
        if let Some(name) = self.quotas.iter().find(|name| !is_kind(name)) {
            let fix = format!("use one of {}", QuotaKind::ALL.map(QuotaKind::name).join(", "));
            return Err(ErrorKind::Input.error(format!("no quota is named {name:?}"), fix));
        }

        // In `quota remove --client loader bytes-in`, the first word is not a user.
        let mut selection = self.selection.clone();
        let mut names = self.quotas.clone();
        if selection.client.is_some() || selection.topic.is_some() {
            names.extend(selection.principal.take_if(|word| is_kind(word)));
        }
        let entity = selection.required_entity()?;

        let is_named =
            |kind: QuotaKind| names.is_empty() || names.iter().any(|name| name == kind.name());
        let mut found = session.admin.list_quotas()?;
        found.retain(|quota| quota.entity == entity && is_named(quota.kind));
        if found.is_empty() {
            let message = format!("{entity} has no such quota of its own");
            return Err(ErrorKind::NotFound
                .error(message, "see `corelog quota list`; the defaults belong to '*'"));
        }
        Ok((entity, found))
    }
}

impl Operation for RemoveQuotas {
    type Output = ChangedQuotas;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let (entity, found) = self.find(session)?;
        let kinds: Vec<_> = found.iter().map(|quota| quota.kind).collect();
        let reply = session.admin.remove_quotas(&entity, &kinds)?;
        Ok(changed(session, &found, &reply))
    }
}

impl Change for RemoveQuotas {
    fn preview(&self, _: &Session) -> Result<Preview> {
        Ok(Preview::default())
    }

    fn check(&self, session: &Session) -> Result<()> {
        self.find(session).map(drop)
    }
}

fn changed(session: &Session, quotas: &[Quota], reply: &AccessChangeReply) -> ChangedQuotas {
    for broker in &reply.brokers_behind {
        session.warn(format!(
            "broker {broker} has not confirmed the change: see `corelog cluster status`"
        ));
    }
    ChangedQuotas::of(quotas, reply)
}
