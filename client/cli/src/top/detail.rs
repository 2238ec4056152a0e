//! The page of one shard: its stages, its lanes, its slowest requests, and its busiest topics.

use corelog::BrokerId;
use corelog::cluster::LaneStatus;
use corelog_admin::figures::{CommitTimes, ShardFigures, percent};
use corelog_admin::units::{bytes, count};

use super::columns::bar;
use super::readings::{Reading, Snapshot};
use super::terminal::{Line, Style};
use crate::output::{row, table};
use crate::status::micros;
use crate::why_slow::request_table;

const SLOWEST_SHOWN: usize = 5;

/// Returns `None` while the shard's broker is not responding.
pub fn lines(snapshot: &Snapshot, id: (u32, u16)) -> Option<Vec<Line>> {
    let broker = BrokerId(id.0);
    let Reading::Answered { shards, slowest } = snapshot.brokers.get(&broker)? else { return None };
    let shard = shards.iter().find(|shard| shard.id() == id)?;
    let layout = snapshot.cluster.broker(broker)?.layout();
    let own_lanes = snapshot
        .cluster
        .lanes
        .iter()
        .filter(|lane| layout.shard_of(lane.lane, lane.class).0 == id.1);
    let slowest = slowest.iter().filter(|it| it.shard.0 == id.1).take(SLOWEST_SHOWN);
    let mut lines = summary(shard);
    for table in [
        stages(shard),
        lanes(broker, own_lanes),
        request_table(slowest.map(|it| (broker, it))),
        topics(shard),
    ] {
        if let Some((headings, rows)) = table.split_once('\n') {
            lines.extend([Line::default(), Style::Heading.of(headings)]);
            lines.extend(rows.lines().map(|row| Style::Plain.of(row)));
        }
    }
    Some(lines)
}

fn summary(figures: &ShardFigures) -> Vec<Line> {
    let ShardFigures { broker, shard, busy_percent, stolen_percent, queue, connections, .. } =
        figures;
    let [used, budget] = [figures.memory_used_bytes, figures.memory_budget_bytes].map(bytes);
    let CommitTimes { write_p50_us, write_p99_us, flush_p50_us, flush_p99_us } = figures.commits;
    let pair = |p50, p99| format!("p50 {}, p99 {}", micros(p50), micros(p99));
    let (write, flush) = (pair(write_p50_us, write_p99_us), pair(flush_p50_us, flush_p99_us));
    let commits = count(figures.per_second.commits);
    let pool = figures.pool.as_ref().map(|pool| format!(", in pool {pool}")).unwrap_or_default();
    vec![
        Style::Heading.of(format!("broker {broker} shard {shard}{pool}")),
        Style::Plain.of(format!(
            "busy {busy_percent}%, stolen {stolen_percent}%, queue {queue}, \
            connections {connections}, memory {used} of {budget}"
        )),
        Style::Plain.of(format!("{commits} write groups/s: write {write}; fsync {flush}")),
    ]
}

fn topics(shard: &ShardFigures) -> String {
    let rows = shard.topics.iter().map(|load| {
        row![load.topic, count(load.records_in), bytes(load.bytes_in), bytes(load.bytes_out)]
    });
    table(&["TOPIC", ">RECORDS/S", ">IN/S", ">OUT/S"], rows)
}

fn stages(shard: &ShardFigures) -> String {
    let columns = ["STAGE", ">MEAN", ">P50", ">P99", "SHARE"];
    let rows = shard.stages.iter().chain([&shard.produce]).map(|it| {
        let [mean, p50, p99] =
            [it.mean_us, it.p50_us, it.p99_us].map(|us| format!("{:>8}", micros(us)));
        vec![it.stage.into(), mean, p50, p99, bar(percent(it.mean_us, shard.produce.mean_us), 20)]
    });
    table(&columns, rows)
}

fn lanes<'a>(broker: BrokerId, lanes: impl Iterator<Item = &'a LaneStatus>) -> String {
    let columns = [">LANE", "ROLE", ">EPOCH", ">BEHIND", ">RECORDS/S"];
    let rows = lanes.filter_map(|lane| {
        let replica = lane.replica(broker)?;
        let role = match lane.leader {
            Some(leader) if leader == broker => "leader".into(),
            Some(leader) => format!("follows broker {leader}"),
            None => "no leader".into(),
        };
        let [behind, records] = [replica.behind, lane.load.map(|load| load.records_in)]
            .map(|it| it.map_or("-".into(), count));
        Some(row![lane.lane, role, lane.epoch, behind, records])
    });
    table(&columns, rows)
}
