// The list of topics, and the page of one topic with its tabs.

import { actionButtons } from "./actions.js";
import { session } from "./api.js";
import { traffic } from "./cluster.js";
import { address, control, figures, h, link, select, table } from "./dom.js";
import { topicGraphs } from "./graphs.js";
import { empty, filter, pager, quorumNotice, topicLink } from "./lists.js";
import { recordPanels, tailPanels } from "./records.js";
import { bytes, count, largeCount, rate } from "./units.js";

function keeps({ policy, retention_text: retention, retention_bytes_text: retention_bytes }) {
  const limits = [
    policy.startsWith("compact") && "latest by key",
    policy === "queue" && "until finished",
    retention !== "forever" && retention.replace(/(\d)([a-z])/g, "$1 $2"),
    retention_bytes !== "unlimited" && retention_bytes,
  ];
  return limits.filter(Boolean).join(", ") || "everything";
}

const renderList = ({ rows, total, has_quorum, actions }) => [
  quorumNotice(has_quorum, "whether topics were created or deleted"),
  h("div.line",
    h("span.muted", `${count(total)} ${total === 1 ? "topic" : "topics"}`),
    h("span.push", has_quorum && actionButtons(actions, {}, { current: { partitions: 1, policy: "delete" } }))),
  table(rows, empty(has_quorum ? "There are no topics yet." : "This broker knows of no topic."), {
    Topic: (topic) => topicLink(topic.name),
    Keeps: keeps,
    "#Partitions": (topic) => count(topic.partitions),
    "#Size": (topic) => bytes(topic.live_bytes),
    "#Records/s": (topic) => count(topic.rates?.records_in),
    "#Produced": (topic) => rate(topic.rates?.bytes_in),
    "#Fetched": (topic) => rate(topic.rates?.bytes_out),
  }),
  pager(total),
  rows[0]?.rates && h("p.muted", "Sizes include all reachable replicas.", total > 200 && " Rates cover the 200 busiest topics of each broker."),
];

export const topics = {
  title: () => "Topics",
  panels: () => [
    { controls: () => [filter("Name contains"), control("Sort by", select("sort", { "": "Name", size: "Size", rate: "Produced" }), { skip: "" })] },
    { api: "topics", name: "the topics", refreshMs: 2000, render: renderList },
  ],
};

/** Counting costs a request for each partition, so a wide topic is counted less often. */
const offsetsRequest = ({ name, partitions, has_quorum }) =>
  has_quorum && { api: "topic/describe", parameters: { topic: name }, refreshMs: Math.max(5000, 50 * partitions) };

/** Counts the offsets of all partitions. Null if the leader of one has not answered. */
function offsetCount({ places }) {
  if (places.some((place) => place.problem)) return null;
  return places.reduce((total, place) => total + place.offset_count, 0);
}

function renderSummary(topic, _query, offsets) {
  const { name, partitions, policy, retention_text: retention, retention_bytes_text: retention_bytes } = topic;
  const unfit = topic.protected ? ["topic/protect", "topic/delete"] : ["topic/unprotect"];
  const actions = topic.actions.filter((action) => !unfit.includes(action));
  const buttons = topic.has_quorum ? actionButtons(actions, { topic: name }, { current: { partitions, policy, retention, retention_bytes } }) : [];
  // The other policies leave offsets without a record.
  const records = { [policy === "delete" ? "Records" : "Records, at most"]: largeCount(offsets && offsetCount(offsets)) };
  return h("section.card",
    figures({ ...records, Partitions: count(partitions), Keeps: keeps(topic), Size: bytes(topic.live_bytes), ...traffic(topic.rates) }),
    h("div.line", buttons, h("span.muted.push", "The count includes any markers and aborted records of transactions.")));
}

const renderPartitions = ({ rows, total, has_quorum }, { topic }) => [
  quorumNotice(has_quorum, "leaders and offsets"),
  table(rows, "There are no more partitions.", {
    Partition: ({ partition }) => link(`Partition ${partition}`, "topic", { topic, partition }),
    Lane: ({ lane }) => (session.rights.cluster ? link(`Lane ${lane}`, "lane", { lane }) : `Lane ${lane}`),
    Leader: ({ leader }) => (leader ? `Broker ${leader}` : has_quorum ? "none" : "–"),
    Replicas: (row) => row.replicas.join(", "),
    "#Start": (row) => count(row.log_start),
    "#End": (row) => count(row.committed_end),
    "#Size": (row) => bytes(row.live_bytes),
  }),
  pager(total),
  session.rights.cluster && h("p.muted", `Sizes are those of the replicas on broker ${session.broker}.`),
];

const renderSettings = ({ configs, config_defaults: defaults, configs_without_effect: reasons, has_quorum }) => [
  quorumNotice(has_quorum, "whether the settings have changed"),
  table(Object.keys(defaults), "", {
    Config: (name) => name,
    Value: (name) => ([undefined, defaults[name]].includes(configs[name]) ? defaults[name] : h("strong", configs[name])),
    Default: (name) => defaults[name],
    ...(Object.keys(reasons).length > 0 && { Note: (name) => (reasons[name] ? `Without effect: ${reasons[name]}.` : "") }),
  }),
  h("p.muted", "The names are Kafka's, and -1 means no limit. All other configs have their defaults."),
];

const TABS = {
  "": { label: "Records", panels: recordPanels },
  live: { label: "Live tail", panels: tailPanels },
  partitions: { label: "Partitions", panels: () => [{ api: "partitions", name: "the partitions", refreshMs: 3000, render: renderPartitions }] },
  graphs: { label: "Graphs", right: "reports", panels: topicGraphs },
  settings: { label: "Settings", panels: () => [{ api: "topic", name: "the settings", refreshMs: 5000, render: renderSettings }] },
};

function tabs({ topic, tab: current = "" }) {
  const allowed = Object.entries(TABS).filter(([, { right }]) => !right || session.rights[right]);
  return h("nav.tabs", { "aria-label": "Parts of the topic" },
    allowed.map(([tab, { label }]) => h("a", { href: address("topic", { topic, tab }), "aria-current": tab === current && "page" }, label)),
    link("Groups", "groups", { filter: topic }));
}

export const topic = {
  title: ({ topic }) => `Topic ${topic}`,
  section: "topics",
  panels: (query) => [
    { api: "topic", name: "the topic", refreshMs: 2000, detail: offsetsRequest, render: renderSummary },
    { controls: () => tabs(query) },
    ...TABS[Object.hasOwn(TABS, query.tab) ? query.tab : ""].panels(query),
  ],
};
