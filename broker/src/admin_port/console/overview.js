// The first page: problems, load, latency and space.

import { changeList, traffic } from "./cluster.js";
import { badge, figures, h, link, prose, table } from "./dom.js";
import { mainCharts } from "./graphs.js";
import { bytes, count, duration, percent, rate, time } from "./units.js";

/** From this percentage on, a gauge has the color of a warning. */
const GAUGE_HIGH = 90;

const findingRow = (finding) => h(`div.finding.${finding.severity}`,
  h("h2", finding.summary),
  h("p", "Next: ", prose(finding.advice), "."),
  h("p.muted", `${finding.severity} · ${finding.condition} · since ${time(finding.since_ms)} · in the book: `, h("code", finding.page)));

const noFindings = () => h("div.finding.healthy",
  h("h2", "No problems"),
  h("p", "Brokers, quorums, replicas, disks, clocks and groups are in order."));

const renderHealth = (data) => [
  h("section.card",
    data.findings.length ? data.findings.map(findingRow) : noFindings(),
    figures({ "Brokers up": `${data.reachable} of ${data.brokers}`, Topics: count(data.topics), ...traffic(data.rates) })),
  data.uneven_load && h("p.muted", `The load is uneven: ${data.uneven_load}.`),
];

const gauge = (value) => (value == null ? "–" : h(value < GAUGE_HIGH ? "span.gauge" : "span.gauge.degraded",
  h("progress", { max: 100, value: Math.round(value), "aria-hidden": "true" }),
  percent(value)));

/** A disk without free space is full, even if the logs have none of it. */
const fillPercent = ({ used_bytes: used, free_bytes: free }) => (free > 0 ? (100 * used) / (used + free) : 100);

const sum = (...values) => values.reduce((total, value) => total + value);

/** Joins the known values. Without any, the result is unknown too. */
function joined(join, values) {
  const known = values.filter((value) => value != null);
  return known.length ? join(...known) : null;
}

/** The last report of an unreachable broker must not pass for a current one. */
const current = (broker) => (broker.state === "unreachable" ? { ...broker, disks: [], busy: [] } : broker);

const renderBrokers = (brokers) => table(brokers.map(current), "No broker has reported yet.", {
  Broker: ({ id, state }) => [link(`Broker ${id}`, "brokers"), " ", badge(state)],
  "#Produced": ({ rates }) => rate(rates?.bytes_in),
  "#Busiest core": ({ busy }) => gauge(joined(Math.max, busy.at(-1) ?? [])),
  "#Fullest disk": ({ disks }) => gauge(joined(Math.max, disks.map(fillPercent))),
  "#Used": ({ disks }) => bytes(joined(sum, disks.map((disk) => disk.used_bytes))),
  "#Free": ({ disks }) => bytes(joined(sum, disks.map((disk) => disk.free_bytes))),
  "#Full in": ({ disks }) => duration(joined(Math.min, disks.map((disk) => disk.seconds_until_full))),
});

export const health = {
  title: () => "Overview",
  right: "reports",
  panels: () => [
    { api: "health", name: "the health", refreshMs: 500, render: renderHealth },
    { api: "graphs", name: "the graphs", refreshMs: 5000, render: mainCharts },
    { api: "brokers", name: "the brokers", refreshMs: 2000, render: renderBrokers },
    { api: "health", name: "the recent changes", refreshMs: 2000, render: ({ changes }) => changeList("Recent changes", changes) },
  ],
};
