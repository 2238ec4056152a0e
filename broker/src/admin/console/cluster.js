// The pages about health and brokers.

import { badge, figures, h, prose } from "./dom.js";
import { bytes, count, duration, rate, time } from "./units.js";

const ROUNDS = 120;
/** Lowest busy percent of each shade. */
const LEVELS = [0, 3, 10, 25, 50, 75, 90];

const traffic = (rates) => ({ "Records/s": count(rates?.records_in), Produced: rate(rates?.bytes_in), Fetched: rate(rates?.bytes_out) });

const finding = (it) => h(`section.card.finding.${it.severity}`,
  h("h2", it.summary),
  h("p", "Next: ", prose(it.advice), "."),
  h("p.muted", `${it.severity} · ${it.condition} · since ${time(it.since_ms)}`));

export const health = {
  title: () => "Health",
  refreshMs: 500,
  render: (data) => [
    data.findings.length ? data.findings.map(finding) : h("section.card.finding.healthy",
      h("h2", "No problems"),
      h("p", "Brokers, quorums, replicas, disks, clocks and groups are in order.")),
    h("section.card", figures({ "Brokers in contact": `${data.reachable} of ${data.brokers}`, Topics: count(data.topics), ...traffic(data.rates) })),
    data.changes.length > 0 && [
      h("h2", "Recent changes"),
      h("section.card", data.changes.map((it) => h("div.change", h("span.muted", time(it.time_ms)), badge(it.state), h("p", it.summary)))),
    ],
  ],
};

const cell = (percent) =>
  h("i", percent != null && { "data-level": LEVELS.findLastIndex((it) => it <= percent), title: `${percent} % busy` });

function heatMap({ shards, busy }) {
  const row = (_, shard) => [
    h("span", `Shard ${shard}`),
    h("div.cells", { role: "img", "aria-label": `Busy share of shard ${shard} over time` },
      Array.from({ length: ROUNDS }, (_, at) => cell(busy.at(at - ROUNDS)?.[shard]))),
    h("span.number", `${count(busy.at(-1)?.[shard])} %`),
  ];
  return shards > 0 && h("div.heat.muted",
    Array.from({ length: shards }, row), h("span"), h("div.line", "2 minutes ago", h("span.push", "now")));
}

const disk = (it) => h("p.line.muted",
  h("code", it.path),
  `${bytes(it.used)} used · ${bytes(it.free)} free`,
  it.free > 0 && it.seconds_until_full && ` · full in ${duration(it.seconds_until_full)}`);

export const brokers = {
  title: () => "Brokers",
  refreshMs: 1000,
  controls: () => h("div.line.legend.muted", "Core idle", h("div.cells", LEVELS.map(cell)), "busy · hatched: no data"),
  render: (all) => all.map((it) => h("section.card",
    h("div.line", h("h2", `Broker ${it.id}`), h("span.muted", it.address, it.kafka && ` · Kafka ${it.kafka}`, it.rack && ` · rack ${it.rack}`), h("span.push", badge(it.state))),
    figures({ "Lanes led": `${it.leads} of ${it.replicas}`, ...traffic(it.rates) }),
    heatMap(it),
    it.disks.map(disk))),
};
