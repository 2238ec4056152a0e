//! Copies data out of a shard between steps, for the health evaluation and for metrics. Only the disk space quotas
//! depend on an observation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_base::account::Account;
use corelog_base::io::bucket::BucketErrorKind;
use corelog_base::io::memory::Memory;
use corelog_base::io::time::{Nanos, Now};
use corelog_controller::membership::broker_of;
use corelog_health::activity::ShardTotals;
use corelog_health::bucket::{BucketReport, FailedRead, LaneUse, short_cause};
use corelog_health::observation::{ClusterFacts, Depth, Follower, Observation, Totals};
use corelog_health::report::{Fault, Membership};
use corelog_lanes::lane::{Lane, LaneState};
use corelog_log::FreedEarly;
use corelog_protocol::ids::{BrokerId, LaneId, Offset, PartitionId};
use corelog_protocol::message::SlowRequests;
use corelog_replica::Traffic;
use corelog_step::Cx;
use corelog_step::effect::Effects;
use corelog_step::event::CoreSample;

use super::ShardState;
use crate::Shard;

/// The query for recent slow requests. Its window spans two observations, so each slow request is reported twice.
/// Another broker then sees the request even if it misses one report.
const SLOWEST_OF_LATE: SlowRequests = SlowRequests { within_ms: 2_000 };
/// A follower counts as out of contact after this long without a message. A healthy follower answers several heartbeats
/// in this time.
const FOLLOWER_SILENCE: Nanos = Nanos::from_secs(2);

/// A producer eviction is reported for this long, so that a scraper that runs every 15 s sees the eviction.
const EVICTION_REPORT_MS: u64 = 16_000;

impl Shard {
    /// Returns an observation of the shard. The call consumes the traffic counts and the reports that have accumulated
    /// since the previous call, so a shard can have only one observer.
    pub fn observe(&mut self, now: Now, memory: &mut dyn Memory, depth: Depth) -> Observation {
        let mut effects = Effects::default();
        let (state, cx) = &mut self.split(now, memory, &mut effects);
        let core = state.recorder.core_total();
        let mut observation = Observation {
            cluster: state.cluster_facts(cx),
            traffic: state.partitions.take_traffic(),
            totals: Totals {
                work: ShardTotals {
                    busy_us: core.busy.0 / 1_000,
                    sampled_us: core.elapsed.0 / 1_000,
                    records_in: cx.counters.records_in,
                    bytes_in: cx.counters.batch_bytes_in,
                    bytes_out: cx.counters.fetch_bytes_out,
                    produce_buckets: state.recorder.produce_buckets(),
                },
                connections_refused: cx.counters.connections_refused,
                repairs: cx.counters.repairs,
                forwarded_produces: cx.counters.produces_adopted,
            },
            resources: cx.resource_uses(),
            bucket: state.bucket_report(cx),
            slowest: state.recorder.slowest(cx, &SLOWEST_OF_LATE).requests.into_iter().next(),
            ..Observation::default()
        };
        for lane in state.lanes.indexes() {
            if state.lanes.is_removed(lane) {
                continue;
            }
            observe_lane(&mut state.lanes[lane], cx.config.broker, now, &mut observation);
        }
        if state.controller.as_ref().is_some_and(|controller| controller.has_failed())
            && !cx.view.is_self_removed()
        {
            observation.faults.push(Fault::LogFailed {
                lane: LaneId::METADATA,
                directory: cx.config.metadata_directory.0,
            });
        }
        observation.faults.extend(state.degraded.faults(cx));
        observation.faults.extend(state.moves.faults(cx, &state.lanes));
        let controller = state.controller.as_ref();
        observation
            .faults
            .extend(controller.and_then(|controller| controller.purge_fault(now.monotonic)));
        if cx.view.access().disk_quotas().next().is_some() {
            observation.grown_partitions = state.grown_partitions(&observation.traffic);
        }
        if let Depth::Inventory { groups_max } = depth {
            let mut inventory = state.take_inventory(cx, groups_max);
            inventory.accounts = cx.account_uses("", BTreeSet::new());
            observation.inventory = Some(inventory);
        }
        observation
    }

    /// Returns the counters for a status reply.
    pub fn status(&mut self, now: Now, memory: &mut dyn Memory) -> Vec<(String, u64)> {
        let mut effects = Effects::default();
        let (state, cx) = &self.split(now, memory, &mut effects);
        let status = state.counters().status(cx, "");
        status
            .names
            .into_iter()
            .zip(status.shards.into_iter().flat_map(|shard| shard.values))
            .collect()
    }
}

impl ShardState {
    /// Live bytes of the partitions that have received records.
    fn grown_partitions(&self, traffic: &[(PartitionId, Traffic)]) -> Vec<(PartitionId, u64)> {
        let size_of = |partition| {
            let lane = self.partitions.get(partition)?.lane();
            Some((partition, self.lanes[lane].log().partition_bytes(partition)?.live))
        };
        let grown = traffic.iter().filter(|(_, traffic)| traffic.bytes_in > 0);
        grown.filter_map(|(partition, _)| size_of(*partition)).collect()
    }

    fn bucket_report(&self, cx: &Cx<'_>) -> Option<BucketReport> {
        cx.view.state().bucket()?;
        let requests = cx.bucket.counts();

        let leading = self.controller.as_ref().filter(|controller| controller.is_leading());
        let keeper = leading.map(|controller| controller.keeper().report());

        // A broker that cannot reach the bucket soon stops leading lanes. It then uploads nothing, so no upload would
        // reveal the failure.
        let own_failure = self.degraded.own_standing.bucket_failure();
        let upload_failure =
            own_failure.map(|error| (LaneId::METADATA, short_cause(&error.to_string())));

        let mut report =
            BucketReport { requests, keeper, upload_failure, ..BucketReport::default() };
        for lane in self.lanes.iter().filter(|lane| lane.id() != LaneId::METADATA) {
            report.add(observe_tier(lane));
        }
        Some(report)
    }

    fn cluster_facts(&mut self, cx: &Cx<'_>) -> Option<ClusterFacts> {
        let (controller, state) = (self.controller.as_ref()?, cx.view.state());
        let is_forming = state.lanes().is_empty();
        let configured = cx.config.cluster_brokers.iter().copied().filter(|_| is_forming);
        let mut brokers: BTreeMap<_, _> = configured.collect();
        brokers.extend(state.brokers().map(|broker| (broker.id, Some(broker.address))));
        brokers.insert(cx.config.broker, Some(cx.config.advertise));
        let voters = controller.members().into_iter().flat_map(|members| members.voters.iter());
        Some(ClusterFacts {
            bucket_url: cx.config.bucket.url.clone(),
            now: cx.now,
            me: cx.config.broker,
            own_record: corelog_control_plane::own_record(cx.config),
            view: Arc::clone(cx.view),
            membership: match () {
                () if cx.view.is_self_removed() => Membership::Removed,
                () if is_forming || !cx.is_view_caught_up() => Membership::Starting,
                () if controller.view_check().is_out_of_date() && !controller.has_failed() => {
                    Membership::OutOfDate
                }
                () => Membership::Member,
            },
            brokers: brokers.into_iter().collect(),
            voters: voters.copied().filter_map(broker_of).collect(),
            healing: controller.healing_status(),
            knows_controller: controller.knows_leader(),
            linked: self.links.brokers_up(),
            directories: cx.config.volumes.iter().map(|volume| volume.path.clone()).collect(),
            replicas_wanted: cx.config.replicas_wanted(cx.view.state()),
            down: self.links.brokers_down(),
            rejection: self.links.rejection(),
            waiting_empty: controller.waiting_claims(cx.now.monotonic),
            reports: self.health.take_reports().collect(),
        })
    }
}

/// Reports the state of a lane's tiered storage. Followers read from the bucket too, but only the leader uploads.
fn observe_tier(lane: &Lane) -> BucketReport {
    let status = lane.log().tier_status().unwrap_or_default();
    let read_failure = status.read_failure.map(|failure| FailedRead {
        partition: failure.partition,
        offset: failure.offset,
        cause: short_cause(&failure.error.to_string()),
        is_defect: failure.error.kind != BucketErrorKind::Unavailable,
    });
    if lane.read_error().is_some() {
        return BucketReport { read_failure, ..BucketReport::default() };
    }

    let used = LaneUse {
        lane: lane.id(),
        backlog_bytes: status.backlog_bytes,
        history_bytes: status.history_bytes,
        backup_bytes: status.backup_bytes,
        evicted_partitions: status.evicted_partitions,
    };
    let upload_failure =
        status.upload_failure.map(|error| (lane.id(), short_cause(&error.to_string())));
    BucketReport { lanes: vec![used], upload_failure, read_failure, ..BucketReport::default() }
}

fn observe_lane(lane: &mut Lane, me: BrokerId, now: Now, into: &mut Observation) {
    let Now { monotonic: now, wall } = now;
    let (id, directory) = (lane.id(), lane.log().config().directory.0);
    into.faults.extend(lane.lost_range_faults());
    match lane.log().lost_file() {
        Some(lost) if lane.is_first_copy(lost) => into.faults.push(Fault::FirstCopy { lane: id }),
        Some(lost) => {
            let (file, predicate) = (lane.log().lost_file_name(lost), lost.kind.predicate());
            let problem = format!("{file} {predicate}").into();
            into.faults.push(Fault::FileLost { lane: id, directory, problem });
        }
        None => {}
    }
    if lane.state() == LaneState::Failed {
        return into.faults.push(Fault::LogFailed { lane: id, directory });
    }
    if lane.log().is_disk_full() {
        into.faults.push(Fault::LogFull { directory });
    }
    if let Some(FreedEarly { partition, offsets }) = lane.log().freed_early(now) {
        let (first, last) = (offsets.start, Offset(offsets.end.0 - 1));
        into.faults.push(Fault::FreedEarly { partition: *partition, first, last });
    }
    let is_incomplete = id != LaneId::METADATA && lane.log().has_incomplete_segment();
    if is_incomplete || lane.log().is_damaged() || lane.log().is_repairing() {
        into.faults.push(Fault::LogCorrupt { lane: id });
    }
    let last_full = lane.log().producers().counts().last_full;
    let is_full = last_full.is_some_and(|time| wall.0.abs_diff(time) < EVICTION_REPORT_MS);
    if is_full && lane.read_error().is_none() {
        into.faults.push(match lane.log().producers().crowded_owner() {
            Account::Unknown => Fault::ProducersEvicted { lane: id },
            owner => {
                Fault::ProducersOfAccountEvicted { lane: id, account: owner.to_string().into() }
            }
        });
    }
    if id != LaneId::METADATA && lane.read_role(true, now).is_ok() {
        into.served.push(id);
    }
    if lane.state() == LaneState::Serving {
        into.followers.push(Follower {
            lane: id,
            broker: me,
            leader_end: lane.log().next_lsn(),
            durable_end: Some(lane.log().durable_end()),
        });
    }
    let leader = lane.leader().filter(|leader| leader.is_serving());
    for follower in leader.into_iter().flat_map(|leader| leader.voting_followers()) {
        let is_in_contact =
            !follower.is_probing() && now < follower.last_contact + FOLLOWER_SILENCE;
        into.followers.push(Follower {
            lane: id,
            broker: follower.broker,
            leader_end: lane.log().next_lsn(),
            durable_end: is_in_contact.then_some(follower.durable),
        });
    }
}

impl ShardState {
    pub(super) fn on_core_sampled(&mut self, cx: &Cx<'_>, sample: CoreSample) {
        let now = cx.now.monotonic;
        self.recorder.on_core_sampled(now, sample);
        // A recovery uses the whole core, which says nothing about the load.
        if self.lanes.iter().any(|lane| lane.state() == LaneState::Recovering) {
            self.recorder.skip_peak();
        } else {
            self.recorder.track_peak(now, cx.counters.records_in, cx.counters.batch_bytes_in);
        }
    }
}
