// The pages about brokers and lanes.

import { session } from "./api.js";
import { badge, figures, h, link, table } from "./dom.js";
import { coreName, empty, filter, pager, quorumNotice, topicLink } from "./lists.js";
import { bytes, count, duration, percent, rate, time } from "./units.js";

const ROUNDS = 120;
/** Lowest busy percent of each shade. */
const LEVELS = [0, 3, 10, 25, 50, 75, 90];

export const traffic = (rates) => ({ "Records/s": count(rates?.records_in), Produced: rate(rates?.bytes_in), Fetched: rate(rates?.bytes_out) });

/** Only a user who may see reports can open the graphs of a core. */
export const coreLink = (text, { broker, shard }) => (session.rights.reports ? link(text, "core", { broker, shard }) : text);

export const changeList = (title, changes) => changes.length > 0 && [
  h("h2", title),
  h("section.card", changes.map((change) => h("div.change", h("span.muted", time(change.time_ms)), badge(change.state), h("p", change.summary)))),
];

const cell = (busy) => h("i", busy != null && { "data-level": LEVELS.findLastIndex((level) => level <= busy), title: `${busy} % busy` });

/** The line below a shard's row: its pool, and the topics that load it. */
const shardUse = ({ pool, topics }) => (pool || topics.length > 0) && h("div.use",
  pool && h("strong", `Pool ${pool}`),
  topics.map((topic) => topicLink(topic)));

function heatMap({ id, shards, shard_uses: uses, busy }) {
  const row = (_, shard) => [
    h("span", coreLink(`Shard ${shard}`, { broker: id, shard })),
    h("div.cells", { role: "img", "aria-label": `Busy share of shard ${shard} over time` },
      Array.from({ length: ROUNDS }, (_, round) => cell(busy.at(round - ROUNDS)?.[shard]))),
    h("span.number", percent(busy.at(-1)?.[shard])),
    uses[shard] && shardUse(uses[shard]),
  ];
  return shards > 0 && h("div.heat.muted",
    Array.from({ length: shards }, row), h("span"), h("div.line", "2 minutes ago", h("span.push", "now")));
}

const diskRow = (disk) => h("p.line.muted",
  h("code", disk.path),
  `${bytes(disk.used_bytes)} used · ${bytes(disk.free_bytes)} free`,
  disk.free_bytes > 0 && disk.seconds_until_full && ` · full in ${duration(disk.seconds_until_full)}`);

const brokerCard = (broker) => h("section.card",
  h("div.line",
    h("h2", `Broker ${broker.id}`),
    badge(broker.state),
    h("span.muted", broker.address, broker.kafka && ` · Kafka ${broker.kafka}`, broker.rack && ` · rack ${broker.rack}`)),
  figures({
    Version: broker.version || "unknown",
    "I/O backend": broker.io_backend || "unknown",
    "Lanes led": broker.leads == null ? "unknown" : `${broker.leads.length} of ${broker.replicas}`,
    ...traffic(broker.rates),
  }),
  heatMap(broker),
  broker.disks.map(diskRow));

export const brokers = {
  title: () => "Brokers",
  right: "cluster",
  panels: () => [
    { controls: () => h("div.line.legend.muted", "Core idle", h("div.cells", LEVELS.map(cell)), "busy · hatched: no data · below a core: its busiest topics") },
    { api: "brokers", name: "the brokers", refreshMs: 1000, render: (all) => all.map(brokerCard) },
  ],
};

export const lanes = {
  title: () => "Lanes",
  right: "cluster",
  panels: () => [{ controls: () => filter("Number or state") }, {
    api: "lanes",
    name: "the lanes",
    refreshMs: 3000,
    render: ({ rows, total, has_quorum }) => [
      quorumNotice(has_quorum, "the leaders"),
      table(rows, empty("The cluster has no lanes yet."), {
        Lane: ({ lane, pool }) => [link(`Lane ${lane}`, "lane", { lane }), pool && h("span.muted", ` · pool ${pool}`)],
        State: (lane) => badge(lane.state),
        Leader: ({ leader, shard }) => (leader ? coreLink(coreName({ broker: leader, shard }), { broker: leader, shard }) : "–"),
        Replicas: (lane) => [...lane.replicas, ...lane.adding]
          .map(({ broker, caught_up }) => (has_quorum && !caught_up ? `${broker} (behind)` : broker)).join(", "),
        "#Epoch": (lane) => count(lane.epoch),
        "#Partitions": (lane) => count(lane.partitions),
        "#Files": (lane) => bytes(lane.bytes),
        "#Records/s": (lane) => count(lane.load?.records_in_per_second),
        "#Produced": (lane) => rate(lane.load?.bytes_in_per_second),
      }),
      pager(total),
      h("p.muted", "A lane is a replicated log that many partitions share. One shard of one broker leads it."),
    ],
  }],
};

export const lane = {
  title: ({ lane }) => `Lane ${lane}`,
  section: "lanes",
  right: "cluster",
  panels: () => [{
    api: "lane",
    name: "the lane",
    refreshMs: 3000,
    render: ({ partitions, rates, busiest }, { lane }) => [
      h("section.card", figures({ Partitions: count(partitions), ...traffic(rates) })),
      h("h2", "Busiest partitions"),
      table(busiest, "No partition has had traffic in the last seconds.", {
        Partition: ({ topic, partition }) => [topicLink(topic), `/${partition}`],
        "#Records/s": (row) => count(row.rates.records_in),
        "#Produced": (row) => rate(row.rates.bytes_in),
        "#Fetched": (row) => rate(row.rates.bytes_out),
      }),
      h("p", link("Leader and replicas", "lanes", { filter: lane })),
    ],
  }],
};
