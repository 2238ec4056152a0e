// The pages about consumer groups and work queues.

import { actionButtons } from "./actions.js";
import { session } from "./api.js";
import { badge, figures, h, link, notice, table } from "./dom.js";
import { groupGraphs, queueGraphs } from "./graphs.js";
import { empty, filter, groupLink, pager, queueLink, topicLink } from "./lists.js";
import { count, duration, millis } from "./units.js";

const ifAllowed = (graphs) => (session.rights.reports ? graphs : []);
const buttonLine = (buttons) => buttons.length > 0 && h("div.line", buttons);

const renderGroups = ({ rows, total }) => [
  table(rows, empty("There are no groups yet. Start one with `corelog consume TOPIC --group NAME`."), {
    Group: ({ group }) => groupLink(group),
    State: (group) => badge(group.state),
    Kind: (group) => group.kind,
    "#Members": (group) => count(group.members),
    "#Lag": (group) => count(group.lag),
    "#Behind": (group) => duration(group.lag_seconds),
    Topics: (group) => h("span.line", group.topics.map(topicLink)),
  }),
  pager(total),
];

export const groups = {
  title: () => "Consumer groups",
  panels: () => [{ controls: () => filter("Part of a name, or a topic") }, { api: "groups", name: "the groups", refreshMs: 3000, render: renderGroups }],
};

function renderGroup({ state, kind, lag, lag_seconds, skipped, members, topics, rows, total, actions, unknown_partitions }, { name: group }) {
  const ofMember = actions.filter((action) => action === "group/remove-member");
  const ofGroup = actions.filter((action) => !ofMember.includes(action));
  return [
    h("section.card",
      figures({ State: badge(state), Kind: kind, Members: count(members.length), Lag: count(lag), Behind: duration(lag_seconds) }),
      buttonLine(actionButtons(ofGroup, { group }, { topics }))),
    skipped > 0 && notice("degraded", `Retained records that the group has skipped: ${count(skipped)}. To go back to them, stop its members, and reset the offsets to the skipped records.`),
    h("h2", "Members"),
    table(members, "The group has no members.", {
      Member: (member) => [member.member, member.connection === "closed" && [" ", badge("disconnected")]],
      Instance: (member) => member.instance || "–",
      Client: (member) => member.client_id || "–",
      Host: (member) => member.host || "–",
      "#Assigned": (member) => count(member.assigned),
      "#Revoking": (member) => count(member.revoking),
      Action: ofMember.length > 0 && ((member) => actionButtons(ofMember, { group, member: member.member })),
    }),
    h("h2", "Partitions"),
    unknown_partitions > 0 && notice("degraded", `Partitions without a committed offset: ${count(unknown_partitions)}. The lag leaves out their records.`),
    table(rows, "The group has no partitions.", {
      Partition: ({ topic, partition, committed }) => link(`${topic}/${partition}`, "topic", { topic, partition, from: "oldest", offset: committed ?? 0 }),
      "#Committed": (row) => count(row.committed),
      "#End": (row) => count(row.end),
      "#Lag": (row) => count(row.lag),
      "#Behind": (row) => duration(row.lag_seconds),
      "#Lost": rows.some((row) => row.lost) && ((row) => count(row.lost)),
      "#Skipped": rows.some((row) => row.skipped) && ((row) => count(row.skipped)),
      Member: (row) => row.owner || "–",
    }),
    pager(total),
  ];
}

export const group = {
  title: ({ name }) => `Group ${name}`,
  section: "groups",
  panels: (query) => [{ api: "group", name: "the group", refreshMs: 3000, render: renderGroup }, ...ifAllowed(groupGraphs(query))],
};

/** The name of the dead-letter topic is null if the user may not see it, and empty if the queue has none. */
function deadLetters({ rejected, dead_letter_topic }) {
  if (!rejected || dead_letter_topic === "") return "none";
  return dead_letter_topic ? topicLink(dead_letter_topic) : "hidden";
}

const renderQueues = ({ rows, total, unknown }) => [
  unknown.length > 0 && notice("degraded", `No answer about the queues of ${unknown.join(", ")}.`),
  (rows.length > 0 || !unknown.length) && table(rows, empty("There are no queues yet. Create one with `corelog queue create TOPIC`."), {
    Queue: queueLink,
    "#Due": (queue) => count(queue.waiting),
    "#Overdue": (queue) => duration(queue.overdue_seconds),
    "#Delayed": (queue) => count(queue.delayed),
    "#Leased": (queue) => count(queue.leased),
    "#Retrying": (queue) => count(queue.retrying),
    "#Accepted": (queue) => count(queue.accepted),
    "#Rejected": (queue) => count(queue.rejected + queue.rejecting),
    "Dead letters": deadLetters,
  }),
  pager(total),
];

export const queues = {
  title: () => "Work queues",
  panels: () => [{ controls: () => filter("Topic or queue contains") }, { api: "queues", name: "the queues", refreshMs: 3000, render: renderQueues }],
};

const describeSettings = (settings) => [
  `Leases last ${millis(settings.lease_ms)}, at most ${count(settings.leases_max)} per partition. `,
  settings.deliveries_max ? `A job gets ${count(settings.deliveries_max)} deliveries, ` : "A job gets any number of deliveries, ",
  `with pauses from ${millis(settings.backoff_ms)} to ${millis(settings.backoff_ms_max)}.`,
  settings.delay_ms > 0 && ` New jobs wait ${millis(settings.delay_ms)}.`,
  settings.order_by_key && " Jobs with the same key run in order.",
];

function renderQueue({ sum, settings, jobs, actions }) {
  const { topic, queue } = sum;
  const release = actions.filter((action) => action === "queue/release");
  const isHeld = (job) => ["leased", "retrying"].includes(job.state);
  return [
    h("section.card",
      figures({
        Due: count(sum.waiting), Overdue: duration(sum.overdue_seconds), Delayed: count(sum.delayed), Leased: count(sum.leased), Retrying: count(sum.retrying),
        Accepted: count(sum.accepted), Rejected: count(sum.rejected + sum.rejecting), Expired: count(sum.expired), Canceled: count(sum.canceled),
      }),
      h("p.muted", describeSettings(settings)),
      h("p.line", h("span", "Topic: ", topicLink(topic)), h("span", "Dead letters: ", [deadLetters(sum)])),
      buttonLine(actionButtons(actions, { topic, queue }))),
    h("h2", "Oldest unfinished jobs"),
    table(jobs, "All jobs are finished.", {
      Job: ({ partition, offset }) => link(`${partition}:${offset}`, "topic", { topic, partition, from: "oldest", offset }),
      State: (job) => badge(job.state),
      "#Deliveries": (job) => count(job.deliveries),
      "#Lease or pause left": (job) => millis(isHeld(job) ? job.wait_ms : null),
      Action: release.length > 0 && jobs.some(isHeld)
        && ((job) => (isHeld(job) ? actionButtons(release, { topic, queue, jobs: [`${job.partition}:${job.offset}`] }) : "–")),
    }),
  ];
}

export const queue = {
  title: ({ topic, queue }) => `Queue ${topic} / ${queue}`,
  section: "queues",
  panels: (query) => [{ api: "queue", name: "the queue", refreshMs: 3000, render: renderQueue }, ...ifAllowed(queueGraphs(query))],
};
