// The pages about topics, groups and queues.

import { badge, control, figures, h, link, route, select, step, table } from "./dom.js";
import { bytes, count, duration, rate } from "./units.js";

const ROWS = 50;

const filter = (label) => control(label, h("input", { name: "filter", type: "search" }), { skip: "" });
const topicLink = (topic) => (topic === "(other)" ? topic : link(topic, "records", { topic }));
const empty = (text) => (route().query.filter ? "Nothing matches the filter." : text);

function pager(total) {
  const skip = Number(route().query.skip ?? 0);
  return (total > ROWS || skip > 0) && h("p.line",
    step("Previous", skip > 0, { skip: Math.max(0, skip - ROWS) }),
    step("Next", skip + ROWS < total, { skip: skip + ROWS }),
    h("span.muted.push", `${count(skip + 1)} to ${count(Math.min(total, skip + ROWS))} of ${count(total)}`));
}

function keeps(it) {
  const limits = [it.compacts && "latest by key", it.retention_ms && duration(it.retention_ms / 1000), it.retention_bytes && bytes(it.retention_bytes)];
  return limits.filter(Boolean).join(", ") || "everything";
}

export const topics = {
  title: () => "Topics",
  refreshMs: 2000,
  controls: () => [filter("Name contains"), control("Sort by", select("sort", { "": "Name", size: "Size", rate: "Produced" }), { skip: "" })],
  render: ({ rows, total }) => [
    table(rows, empty("There are no topics yet. Create one with `corelog topic create NAME`."), {
      Topic: (it) => topicLink(it.name),
      Keeps: keeps,
      "#Partitions": (it) => count(it.partitions),
      "#Size": (it) => bytes(it.bytes),
      "#Records/s": (it) => count(it.rates?.records_in),
      "#Produced": (it) => rate(it.rates?.bytes_in),
      "#Fetched": (it) => rate(it.rates?.bytes_out),
    }),
    pager(total),
    total > 0 && h("p.muted", "Sizes include all reachable replicas.", total > 200 && " Rates cover the 200 busiest topics of each broker."),
  ],
};

export const groups = {
  title: () => "Consumer groups",
  refreshMs: 3000,
  controls: () => filter("Name contains"),
  render: ({ rows, total }) => [
    table(rows, empty("There are no groups yet. Start one with `corelog consume TOPIC --group NAME`."), {
      Group: ({ name }) => link(name, "group", { name }),
      State: (it) => badge(it.state),
      Kind: (it) => it.kind,
      "#Members": (it) => count(it.members),
      "#Lag": (it) => count(it.lag),
      "#Behind": (it) => duration(it.lag_seconds),
      Topics: (it) => h("span.line", it.topics.map(topicLink)),
    }),
    pager(total),
  ],
};

export const group = {
  title: ({ name }) => `Group ${name}`,
  section: "groups",
  refreshMs: 3000,
  render: ({ state, kind, lag, lag_seconds, members, rows, total }) => [
    h("section.card", figures({ State: badge(state), Kind: kind, Members: count(members.length), Lag: count(lag), Behind: duration(lag_seconds) })),
    table(rows, "The group has no partitions.", {
      Partition: ({ topic, partition, committed }) => link(`${topic}/${partition}`, "records", { topic, partition, offset: committed ?? 0 }),
      "#Committed": (it) => count(it.committed),
      "#End": (it) => count(it.end),
      "#Lag": (it) => count(it.lag),
      "#Behind": (it) => duration(it.lag_seconds),
      Member: (it) => it.owner || "–",
    }),
    pager(total),
    table(members, "The group has no members.", {
      Member: (it) => it.id,
      Instance: (it) => it.instance || "–",
      Client: (it) => it.client_id || "–",
      Host: (it) => it.client_host || "–",
      "#Assigned": (it) => count(it.assigned),
      "#Revoking": (it) => count(it.revoking),
    }),
  ],
};

export const queues = {
  title: () => "Work queues",
  refreshMs: 3000,
  controls: () => filter("Topic contains"),
  render: ({ rows, total, unknown }) => [
    unknown.length > 0 && h("p.notice.degraded", `No answer about the queues of ${unknown.join(", ")}.`),
    table(rows, empty("No queues to show. Create one with `corelog queue create TOPIC`."), {
      Queue: (it) => [topicLink(it.topic), ` / ${it.queue}`],
      "#Due": (it) => count(it.waiting),
      "#Overdue": (it) => duration(it.overdue_seconds),
      "#Delayed": (it) => count(it.delayed),
      "#Leased": (it) => count(it.leased),
      "#Retrying": (it) => count(it.retrying),
      "#Accepted": (it) => count(it.accepted),
      "#Expired": (it) => count(it.expired),
      "#Rejected": (it) => count(it.rejected + it.rejecting),
      "Dead letters": (it) => (it.rejected && it.dead_letter_topic ? topicLink(it.dead_letter_topic) : it.rejected && it.dead_letter_topic == null ? "hidden" : "none"),
    }),
    pager(total),
  ],
};
