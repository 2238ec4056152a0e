//! Operations on consumer groups.

use clap::ArgGroup;
use corelog::ErrorCode;
use corelog::group::{
    self, GroupDescribeReply, GroupLoss, GroupMember, GroupPrune, GroupStandstill, GroupSummary,
    Reset, ResetTo, Subscription, kind_name,
};
use corelog_protocol::command;

use crate::operation::non_empty;
use crate::place::Place;
use crate::transaction::{HeldBack, held_back_warning};
use crate::units::{Span, counted};
use crate::{Change, Deleted, ErrorKind, Operation, Preview, Result, Session, input, results};

/// Maximum number of groups listed in a prune preview.
const NAMED_GROUPS_MAX: usize = 10;

results! {
    struct Group(summary: &GroupSummary) {
        group: String = summary.name.clone(),
        state: String = summary.state.to_string(),
        members: u32 = summary.members,
        /// `incremental`, `share`, or `classic:` followed by a protocol type.
        kind: String = kind_name(&summary.protocol_type),
        /// The account that the group's memory is charged to: a user, or an application and its address.
        account: String = summary.account.clone(),
    }

    /// A group with its lag, which is null if a broker did not respond in time.
    struct RankedGroup(ranked: &group::RankedGroup) {
        #[serde(flatten)]
        group: Group = Group::of(&ranked.group),
        lag: Option<u64> = ranked.lag().map(|lag| lag.records),
        lag_seconds: Option<u64> = ranked.lag().map(|lag| lag.time.as_secs()),
    }

    struct GroupDescription(name: &str, reply: GroupDescribeReply) {
        group: String = name.into(),
        state: String = reply.state.to_string(),
        epoch: i32 = reply.epoch,
        kind: String = kind_name(&reply.protocol_type),
        protocol: String = reply.protocol,
        members: Vec<Member> = reply.members.into_iter().map(Member::from).collect(),
        missing_topics: Vec<String> = reply.missing_topics,
        standstill: Option<Standstill> = reply.standstill.map(Standstill::of),
        loss: Option<LostRecords> = reply.loss.map(LostRecords::of),
    }

    struct Member(subscription: Subscription, is_kafka: bool, member: GroupMember) {
        member: String = member.id,
        instance: String = member.instance,
        rack: String = member.rack,
        epoch: i32 = member.epoch,
        assigned: u32 = member.assigned,
        revoking: u32 = member.revoking,
        target: u32 = member.target,
        topics: Vec<String> = subscription.topics,
        pattern: String = subscription.pattern,
        /// `open` or `closed`. Null for Kafka clients, whose connections the coordinator does not watch.
        connection: Option<&'static str> =
            if member.is_disconnected { Some("closed") } else { (!is_kafka).then_some("open") },
        session_timeout_ms: u32 = member.session_timeout_ms,
        client_id: String = member.client_id,
        host: String = member.client_host,
        kind: &'static str = if is_kafka { "kafka" } else { "native" },
    }

    /// A record at which the group is stuck: several members in a row were removed there or, if `removals` is 0, its
    /// member does not finish it.
    struct Standstill(at: GroupStandstill) {
        topic: String = at.topic,
        partition: u32 = at.index,
        offset: u64 = at.offset.0,
        removals: u32 = at.removals,
        reason: String = at.reason,
    }

    /// Records that were deleted before the group read them, and the partition of the latest such loss.
    struct LostRecords(loss: GroupLoss) {
        topic: String = loss.topic,
        partition: u32 = loss.index,
        records: u64 = loss.records,
    }

    struct PartitionLag(lag: group::PartitionLag) {
        topic: String = lag.partition.topic,
        partition: u32 = lag.partition.index,
        committed: Option<u64> = lag.partition.committed.as_ref().map(|committed| committed.offset.0),
        /// The text that was committed with the offset.
        text: Option<String> = lag.partition.committed.map(|committed| committed.text),
        end: u64 = lag.end.0,
        stable_end: u64 = lag.stable_end.0,
        lag: Option<u64> = lag.lag,
        lag_seconds: Option<u64> = lag.lag_time.map(|time| time.as_secs()),
        lost: u64 = lag.lost,
        /// Retained records that a Kafka consumer jumped over when it found its position deleted.
        skipped: u64 = lag.skipped,
        owner: String = lag.partition.owner,
    }

    struct OffsetChange(reset: &Reset) {
        partition: u32 = reset.partition.partition,
        from: Option<u64> = reset.from.map(|offset| offset.0),
        to: u64 = reset.to.0,
    }

    struct Pruned(pruned: Vec<String>, kept: Vec<String>) {
        /// The groups that were deleted, or whose offsets for the topic were deleted.
        pruned: Vec<String>,
        /// The selected groups that turned out to be in use.
        kept: Vec<String>,
    }

    struct Removed(group: &str, member: &str) {
        group: String = group.into(),
        removed: String = member.into(),
    }
}

impl From<GroupMember> for Member {
    fn from(mut member: GroupMember) -> Self {
        Self::of(
            member.subscription.take().unwrap_or_default(),
            !member.client_host.is_empty(),
            member,
        )
    }
}

input! {
    /// List all groups.
    pub struct ListGroups {}
}

impl Operation for ListGroups {
    type Output = Vec<Group>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(session.admin.list_groups()?.iter().map(Group::of).collect())
    }
}

input! {
    /// Show the state of a group, and its members.
    pub struct DescribeGroup {
        /// Name of the group.
        pub group: String,
    }
}

impl Operation for DescribeGroup {
    type Output = GroupDescription;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(GroupDescription::of(&self.group, session.admin.describe_group(&self.group)?))
    }
}

input! {
    /// For each partition, show the owner, the committed offset, the lag in records and in seconds, and the lost
    /// and skipped records.
    pub struct ShowLag {
        /// Name of the group.
        pub group: String,
    }
}

impl Operation for ShowLag {
    type Output = Vec<PartitionLag>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let lags = session.admin.group_lag(&self.group)?;
        let mut held_back = Vec::new();
        for lag in &lags {
            let topic = lag.partition.topic.clone();
            let partition = lag.partition.index;
            if lag.is_beyond_end() {
                session.warn(format!(
                    "{topic} partition {partition} is committed beyond its end: \
                     use `corelog group reset`"
                ));
            }

            // Warn if the group is held back only by an open transaction, that is, if the group has read every record
            // before that transaction.
            let open_count = lag.end.0.saturating_sub(lag.stable_end.0);
            if open_count > 0 && lag.lag == Some(open_count) {
                held_back.push(HeldBack { topic, partition, stable_end: lag.stable_end });
            }
        }
        if let Some(warning) = held_back_warning(&held_back) {
            session.warn(warning);
        }
        if let Some(lag) = lags.iter().find(|lag| lag.skipped > 0) {
            session.warn(format!(
                "the group has skipped retained records: stop its members, and go back to them with {}",
                command!("corelog group reset GROUP {} --skipped", lag.partition.topic)
            ));
        }
        Ok(lags.into_iter().map(PartitionLag::of).collect())
    }
}

input! {
    /// Set a group's committed offsets. The group must have no members.
    #[command(group(ArgGroup::new("target").required(true)))]
    pub struct ResetGroup {
        /// Name of the group. It is created if necessary.
        pub group: String,
        /// Topic whose offsets are set.
        topic: String,
        /// Set only this partition. Can be repeated.
        #[arg(long = "partition", value_name = "NUMBER")]
        #[serde(default, deserialize_with = "non_empty", skip_serializing_if = "Vec::is_empty")]
        partitions: Vec<u32>,
        /// New position: beginning, end, offset:42, time:2026-01-31T12:00:00Z or time:-10m (ten minutes ago).
        #[arg(long, value_name = "POSITION", group = "target")]
        to: Option<Place>,
        /// Instead, skip this many records in each partition, or rewind if negative.
        #[arg(long, value_name = "COUNT", group = "target", allow_negative_numbers = true)]
        shift: Option<i64>,
        /// Instead, go back to the records that `group lag` shows as skipped.
        #[arg(long, group = "target")]
        #[serde(default)]
        skipped: bool,
    }
}

impl ResetGroup {
    fn plan(&self, session: &Session) -> Result<Vec<Reset>> {
        let Self { group, topic, partitions, .. } = self;
        let target = match (self.to, self.shift, self.skipped) {
            (Some(place), None, false) => ResetTo::Position(place.position()),
            (None, Some(shift), false) => ResetTo::Shift(shift),
            (None, None, true) => ResetTo::Skipped,
            _ => {
                return Err(ErrorKind::Input.error(
                    "the new position is unclear",
                    "give one of `to`, `shift` and `skipped`",
                ));
            }
        };

        let mut plan = session.admin.plan_reset(group, topic, target)?;
        let count = session.admin.describe_topic(topic)?.settings.partitions;
        if let Some(&partition) = partitions.iter().find(|number| **number >= count) {
            return Err(corelog::Error::UnknownPartition {
                topic: topic.as_str().into(),
                partition,
            }
            .into());
        }
        plan.retain(|reset| {
            partitions.is_empty() || partitions.contains(&reset.partition.partition)
        });
        // A shift by 0 keeps every position, so it must not send the group to the beginning of other partitions.
        if self.shift == Some(0) && plan.iter().any(|reset| reset.from.is_some()) {
            plan.retain(|reset| reset.from.is_some());
        }
        if plan.is_empty() {
            let problem = format!("the group has skipped no retained record of topic {topic}");
            return Err(ErrorKind::NotFound.error(problem, "see `corelog group lag`"));
        }

        if let Some(Place::Offset(wanted)) = self.to {
            for Reset { partition, to, .. } in plan.iter().filter(|reset| reset.to.0 != wanted) {
                session.warn(format!(
                    "partition {} has no offset {wanted}: using {to}",
                    partition.partition
                ));
            }
        }
        Ok(plan)
    }
}

impl Operation for ResetGroup {
    type Output = Vec<OffsetChange>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let plan = self.plan(session)?;
        session.admin.reset_group(&self.group, &plan)?;
        Ok(plan.iter().map(OffsetChange::of).collect())
    }
}

impl Change for ResetGroup {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let mut preview = refusal_for_members(session, &self.group)?;
        let plan = self.plan(session)?;
        preview.offsets = plan.iter().map(OffsetChange::of).collect();

        let overwritten = plan.iter().filter(|reset| reset.from.is_some()).count() as u64;
        let skipped = plan.iter().map(|reset| reset.skips).fold(0, u64::saturating_add);
        let repeated = plan.iter().map(|reset| reset.repeats).fold(0, u64::saturating_add);
        let back = match counted(repeated, "record") {
            records if self.skipped => format!("goes back by {records}"),
            records => format!("reads {records} again"),
        };
        let effect = format!("The group skips {}, and {back}.", counted(skipped, "record"));
        if overwritten > 0 {
            let text = format!("Overwrites {}. {effect}", counted(overwritten, "committed offset"));
            preview = preview.loss(overwritten, "offsets", text);
        } else if skipped > 0 {
            preview = preview.note(effect);
        }
        if let Some(Place::Offset(wanted)) = self.to
            && preview.offsets.iter().any(|change| change.to != wanted)
        {
            preview =
                preview.note(format!("A partition without offset {wanted} gets its nearest one."));
        }
        if self.to == Some(Place::End) {
            preview =
                preview.note("The group also skips all records that arrive until you confirm.");
        }
        Ok(preview)
    }
}

/// Starts the preview of a change that requires the group to have no members.
fn refusal_for_members(session: &Session, group: &str) -> Result<Preview> {
    let count = match session.admin.describe_group(group) {
        Err(error) if error.code() == Some(ErrorCode::UnknownGroup) => 0,
        reply => reply?.members.len() as u64,
    };
    let advice =
        "Stop its consumers first. Remove only members that have crashed: the others join again.";
    let refusal =
        (count > 0).then(|| format!("The group has {}. {advice}", counted(count, "member")));
    Ok(Preview { refusal, ..Preview::default() })
}

input! {
    /// Remove a stuck member, so that other members get its partitions. A member that is still working will rejoin.
    pub struct RemoveMember {
        /// Name of the group.
        pub group: String,
        /// Member id or instance id, as shown by `group describe`.
        pub member: String,
    }
}

impl Operation for RemoveMember {
    type Output = Removed;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let Self { group, member } = self;
        match session.admin.remove_group_member(group, member) {
            Ok(()) => Ok(Removed::of(group, member)),
            Err(error) if error.code() == Some(ErrorCode::UnknownMember) => {
                let describe = command!("corelog group describe {}", group);
                let problem = format!("group {group} has no member {member}");
                Err(ErrorKind::NotFound.error(problem, format!("list the members with {describe}")))
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl Change for RemoveMember {
    fn check(&self, session: &Session) -> Result<()> {
        session.admin.describe_group(&self.group)?;
        Ok(())
    }

    fn preview(&self, _: &Session) -> Result<Preview> {
        Ok(Preview::default()
            .note("The member loses its partitions. Their next owners repeat its uncommitted records.")
            .note("A member that still runs joins again."))
    }
}

input! {
    /// Delete a group and its committed offsets. The group must have no members.
    pub struct DeleteGroup {
        /// Name of the group.
        pub group: String,
    }
}

impl Operation for DeleteGroup {
    type Output = Deleted;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        session.admin.delete_group(&self.group)?;
        Ok(Deleted::of(&self.group))
    }
}

impl Change for DeleteGroup {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let partitions = session.admin.group_offsets(&self.group)?;
        let count =
            partitions.iter().filter(|partition| partition.committed.is_some()).count() as u64;
        let text = format!(
            "Deletes group {} and {}, and any in topics that you may not see. The records stay.",
            self.group,
            counted(count, "committed offset")
        );
        Ok(refusal_for_members(session, &self.group)?.loss(count, "offsets", text))
    }
}

input! {
    /// Delete all groups that have no members and match every filter. Can instead delete only their offsets for one
    /// topic.
    #[command(group(ArgGroup::new("filter").required(true).multiple(true)))]
    pub struct PruneGroups {
        /// Select groups that have had no members and no commits for this long, such as 1h.
        #[arg(long, value_name = "TIME", group = "filter")]
        idle: Option<Span>,
        /// Select groups whose names begin with this prefix.
        #[arg(long, group = "filter")]
        prefix: Option<String>,
        /// Select the groups of this account, as shown by `group list`.
        #[arg(long, group = "filter")]
        account: Option<String>,
        /// Select the group with this name.
        #[arg(long, group = "filter")]
        group: Option<String>,
        /// Keep the groups, and delete only their offsets for this topic. The groups may have members that read other
        /// topics.
        #[arg(long)]
        pub topic: Option<String>,
    }
}

impl PruneGroups {
    fn plan(&self, session: &Session) -> Result<Vec<GroupPrune>> {
        // An unset variable in a script must not select everything.
        let names = [&self.prefix, &self.account, &self.group];
        let has_filter = self.idle.is_some() || names.iter().any(|name| name.is_some());
        if !has_filter || names.into_iter().chain([&self.topic]).flatten().any(String::is_empty) {
            let fix = "give `idle`, `prefix`, `account` or `group`, and no empty name";
            return Err(ErrorKind::Input.error("the choice of groups is unclear", fix));
        }
        if let Some(topic) = &self.topic {
            session.admin.describe_topic(topic)?;
        }

        let mut plan = Vec::new();
        for group in session.admin.list_groups()? {
            if self.matches(&group) && self.can_prune(session, &group)? {
                let topic = self.topic.clone().unwrap_or_default();
                plan.push(GroupPrune {
                    group: group.name,
                    topic,
                    idle_ms_min: self.idle.map_or(0, |idle| idle.ms),
                });
            }
        }
        Ok(plan)
    }

    fn matches(&self, group: &GroupSummary) -> bool {
        self.idle.is_none_or(|idle| group.idle_ms >= idle.ms)
            && self.prefix.as_ref().is_none_or(|prefix| group.name.starts_with(prefix))
            && self.account.as_ref().is_none_or(|account| group.account == *account)
            && self.group.as_ref().is_none_or(|name| group.name == *name)
    }

    fn can_prune(&self, session: &Session, group: &GroupSummary) -> Result<bool> {
        let Some(topic) = &self.topic else { return Ok(group.members == 0) };
        let partitions = match session.admin.group_offsets(&group.name) {
            Err(error) if error.code() == Some(ErrorCode::UnknownGroup) => Vec::new(),
            partitions => partitions?,
        };
        Ok(partitions
            .iter()
            .any(|partition| partition.topic == *topic && partition.committed.is_some()))
    }
}

impl Operation for PruneGroups {
    type Output = Pruned;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let plan = self.plan(session)?;
        // The plan and the list of kept groups are both sorted by name.
        let kept = session.admin.prune_groups(&plan)?;
        let names = plan.into_iter().map(|request| request.group);
        let pruned = names.filter(|name| kept.binary_search(name).is_err()).collect();
        Ok(Pruned::of(pruned, kept))
    }
}

impl Change for PruneGroups {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let plan = self.plan(session)?;
        let count = plan.len() as u64;
        let groups = counted(count, "group");
        let text = match &self.topic {
            Some(topic) => {
                format!("Deletes the offsets of topic {topic} in {groups}. The records stay.")
            }
            None => format!("Deletes {groups} with all committed offsets. The records stay."),
        };
        let mut preview = Preview::default().loss(count, "groups", text);

        let first: Vec<_> = plan
            .iter()
            .take(NAMED_GROUPS_MAX)
            .map(|request| format!("{:?}", request.group))
            .collect();
        if !first.is_empty() {
            preview = preview.note(format!("The list begins with {}.", first.join(", ")));
        }
        if self.idle.is_none() {
            preview = preview.note(
                "A running consumer that assigns its own partitions is not a member. \
                 An idle time spares its group.",
            );
        }
        Ok(preview)
    }
}
