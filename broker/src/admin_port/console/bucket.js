// The page about the bucket.

import { figures, h, notice, prose } from "./dom.js";
import { bytes, count, duration, millis, percent, time } from "./units.js";

const TONES = { owner: "healthy", read_only: "degraded" };

const withoutBucket = ({ summary }) => h("section.card",
  h("p.sentence", prose(summary), "."),
  h("p.muted", "With a bucket, old records are evicted from disk but stay readable, and restore points protect against the loss of the cluster."));

function points({ state, newest_point: point, point_interval_ms, points_kept_ms, held }) {
  const isOwner = state === "owner";
  return [
    h("h2", "Restore points"),
    h("section.card",
      figures({
        Newest: point ? `${duration(point.age_ms / 1000)} ago` : "none yet",
        "Taken every": isOwner ? millis(point_interval_ms) : "never",
        "Kept for": held || !isOwner ? "unlimited" : millis(points_kept_ms),
      }),
      point && h("p.muted", `The newest is number ${point.number}, of ${time(point.time_ms)}.`),
      held && h("p.muted", prose("All points and objects are held until `corelog bucket hold --release`."))),
  ];
}

const records = ({ state, local_retention_ms, activity }) => [
  h("h2", "Records"),
  h("section.card",
    figures({
      "To upload": bytes(activity.backlog_bytes),
      "Remote log": bytes(activity.history_bytes),
      Backup: bytes(activity.backup_bytes),
      "Disks keep": state === "owner" ? millis(local_retention_ms) : "all new ones",
      "Disks full in": activity.seconds_until_full == null ? "not expected" : duration(activity.seconds_until_full),
    }),
    h("p.muted",
      `Partitions with records that only the bucket has: ${count(activity.evicted_partitions)}. `,
      "The backup has compacted topics, queues and groups, which also stay on the disks."),
    activity.lanes_unknown > 0 && notice("degraded", `These figures lack lanes whose leader has not reported: ${activity.lanes_unknown}.`)),
  h("h2", "Requests since the brokers started"),
  h("section.card", figures({
    PUT: count(activity.puts),
    Uploaded: bytes(activity.put_bytes),
    GET: count(activity.gets),
    Downloaded: bytes(activity.get_bytes),
    LIST: count(activity.lists),
    Failed: count(activity.failed_requests),
  })),
];

const withBucket = (data) => [
  h("section.card",
    h("div.line",
      h("h2", data.url),
      h(`span.badge.${TONES[data.state] ?? "unknown"}`, data.state.replace("_", "-")),
      h("span.muted",
        `generation ${data.generation} · ${data.integrity === "pending" ? "an inspection is due" : `objects ${data.integrity}`}`,
        data.activity?.inspection_percent != null && ` · an inspection is at ${percent(data.activity.inspection_percent)}`)),
    data.state !== "owner" && h("p.sentence", prose(data.summary), "."),
    data.problems.map((problem) => notice(data.integrity === "damaged" ? "critical" : "degraded", problem))),
  points(data),
  data.activity && records(data),
];

export const bucket = {
  title: () => "Bucket",
  right: "reports",
  panels: () => [{
    api: "bucket",
    name: "the bucket",
    refreshMs: 1000,
    render: (data) => (data.generation > 0 ? withBucket(data) : withoutBucket(data)),
  }],
};
