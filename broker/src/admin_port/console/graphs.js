// The last hour as graphs, and the causes of a slow moment.

import { commandBox } from "./actions.js";
import { chart } from "./chart.js";
import { changeList, coreLink } from "./cluster.js";
import { control, h, link, prose, select, table } from "./dom.js";
import { coreName, groupLink, queueLink, topicLink } from "./lists.js";
import { bytes, clock, count, duration, micros, percent, rate, time } from "./units.js";

/** `corelog why-slow` looks so far back. */
const WHY_SLOW_MINUTES_MAX = 15;

const SPANS = [["", "All known"], [5, "5 minutes"], [15, "15 minutes"], [60, "1 hour"]];

const column = (points, field) => points.map((point) => point?.[field] ?? null);

/** One line for each field of the same points. `labels` maps fields to their labels. */
const fields = (points, labels) => Object.entries(labels).map(([field, label]) => ({ label, values: column(points, field) }));

/** One line for each topic, group or queue. */
const named = (all, label, field) => all.map((series) => ({ label: label(series), values: column(series.points, field) }));

const latency = (load, title = "Produce latency") =>
  ({ title, format: micros, isLatency: true, lines: fields(load, { p50_us: "Median", p99_us: "p99", max_us: "Slowest" }), blank: "No produce request is recorded for this time." });

const byteRates = (points) => ({ title: "Bytes per second", format: rate, lines: fields(points, { bytes_in: "Produced", bytes_out: "Fetched" }) });

const trafficCharts = (points) => [
  { title: "Records per second", format: count, lines: fields(points, { records_in: "Produced" }) },
  byteRates(points),
];

const busy = (load, label) => ({ title: "Busy share", format: percent, lines: fields(load, { busy_percent: label }) });

const busiestTopics = (topics) => ({ title: "Busiest topics", format: rate, lines: named(topics, ({ name }) => topicLink(name), "bytes_in") });

const lagCharts = (groups) => [
  { title: "Lag in records", format: count, lines: named(groups, ({ name }) => groupLink(name), "records") },
  { title: "Lag in time", format: duration, lines: named(groups, ({ name }) => groupLink(name), "seconds") },
];

const queueOfLine = ({ name, queue }) => queueLink({ topic: name, queue });

const jobCharts = (queues) => [
  { title: "Due jobs", format: count, lines: named(queues, queueOfLine, "records") },
  { title: "Age of the oldest due job", format: duration, lines: named(queues, queueOfLine, "seconds") },
];

const grid = (data, specs) =>
  h("div.charts", specs.filter((spec) => spec.lines.length).map((spec) => chart({ ...spec, firstMs: data.first_ms, stepMs: data.step_ms })));

const notTracked = (kind) => h("p.card.muted", `No graphs yet. They begin within 30 s, for the 100 ${kind}.`);

/** Describes the largest of these times by name. */
function largest(times, describe) {
  const [first] = Object.entries(times).sort(([, left], [, right]) => right - left);
  return first?.[1] > 0 ? describe(...first) : "–";
}

const requestColumns = {
  "#Took": (request) => micros(request.total_us),
  "Main cause": (request) => largest(request.causes_us, (name) => name),
  "Longest stage": (request) => largest(request.stages_us, (name, us) => `${name} ${micros(us)}`),
  Core: (request) => coreLink(coreName(request), request),
  Partition: ({ topic, partition }) => (topic ? link(`${topic}/${partition}`, "topic", { topic, partition }) : "–"),
};

const moments = (data) => [
  h("h2", "Slowest moments"),
  table(data.moments, "No slow produce request is recorded for this time.", {
    Moment: ({ time_ms }) => link(clock(time_ms), "moment", { time: time_ms }),
    ...requestColumns,
  }),
];

/** The choice of the time span, and the graphs of the thing that `parameters` name. */
const graphPanels = (query, parameters, render) => [
  { controls: () => control("Time span", select("minutes", SPANS)) },
  { api: "graphs", name: "the graphs", parameters: { ...parameters, minutes: query.minutes ?? "" }, refreshMs: 5000, render },
];

/** The graphs of the first page. */
export const mainCharts = (data) => grid(data, [byteRates(data.load), latency(data.load), busiestTopics(data.topics)]);

export const topicGraphs = (query) => graphPanels(query, { topic: query.topic }, (data) => [
  !data.topics.length && notTracked("topics with the most traffic"),
  grid(data, [...(data.topics.length ? trafficCharts(data.topics[0].points) : []), latency(data.load, "Produce latency of its cores")]),
]);

export const groupGraphs = (query) =>
  graphPanels(query, { group: query.name }, (data) => (data.groups.length ? grid(data, lagCharts(data.groups)) : notTracked("groups with the most lag")));

export const queueGraphs = (query) => graphPanels(query, { topic: query.topic, queue: query.queue }, (data) =>
  (data.queues.length ? grid(data, jobCharts(data.queues)) : notTracked("queues with the most due jobs")));

export const graphs = {
  title: () => "The last hour",
  right: "reports",
  panels: (query) => graphPanels(query, {}, (data) => [
    grid(data, [
      latency(data.load),
      ...trafficCharts(data.load),
      busy(data.load, "Busiest core"),
      busiestTopics(data.topics),
      ...lagCharts(data.groups),
      ...jobCharts(data.queues),
    ]),
    moments(data),
    h("p.muted", "Each point covers 10 s, and the brokers that were in contact. Latency is the time within the broker."),
  ]),
};

export const core = {
  title: coreName,
  section: "brokers",
  right: "reports",
  panels: (query) => graphPanels(query, { broker: query.broker, shard: query.shard }, (data) => [
    grid(data, [latency(data.load), ...trafficCharts(data.load), busy(data.load, "Busy")]),
    moments(data),
  ]),
};

const causeRow = (cause, index) => h("div.finding.degraded",
  h("h2", `${index + 1}. ${cause.cause}: ${percent(100 * cause.share)}`),
  h("p", `${cause.meaning} It cost one request up to ${micros(cause.worst.us)}, on ${coreName(cause.worst).toLowerCase()}.`),
  h("p", "Cure: ", prose(cause.cure)));

function renderMoment({ time_ms, step_ms, causes, requests, changes }) {
  const minutesAgo = Math.ceil((Date.now() - time_ms) / 60000);
  return [
    h("p.line",
      link("10 s earlier", "moment", { time: time_ms - step_ms }),
      time_ms + 2 * step_ms < Date.now() && link("10 s later", "moment", { time: time_ms + step_ms })),
    h("section.card", causes.length ? causes.map(causeRow) : h("div.finding.healthy",
      h("h2", "Nothing slow is recorded"),
      h("p", "No recorded produce request took 2 ms or more within a broker. If a client saw more, look at it and at the network."))),
    h("h2", "The slowest requests, of up to 8 cores"),
    table(requests, "No produce request is recorded for these 10 s.", { Core: null, ...requestColumns, "#Size": (request) => bytes(request.bytes || null) }),
    changeList("Health changes around this time", changes),
    minutesAgo <= WHY_SLOW_MINUTES_MAX && commandBox(`corelog why-slow --last ${minutesAgo}m`, "The causes since then, on the command line"),
  ];
}

export const moment = {
  title: (query) => `Causes at ${time(Number(query.time))}`,
  section: "graphs",
  right: "reports",
  panels: () => [{ api: "moment", name: "this moment", render: renderMoment }],
};
