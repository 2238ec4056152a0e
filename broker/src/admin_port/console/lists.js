// The parts that all lists share: the filter, the pager, and links to the pages of their rows.

import { changed, control, h, link, notice, route } from "./dom.js";
import { count } from "./units.js";

const ROWS = 50;

/** `skips`: the parameters of the page's pagers. */
export const filter = (label, skips = ["skip"]) =>
  control(label, h("input", { name: "filter", type: "search", maxlength: 128 }), Object.fromEntries(skips.map((name) => [name, ""])));

/** The text for a list without rows. */
export const empty = (text) => (route().query.filter ? "Nothing matches the filter." : text);

export function pager(total, parameter = "skip") {
  const skip = Number(route().query[parameter] ?? 0);
  const step = (text, isPossible, to) => h("a", { href: isPossible && changed({ [parameter]: to || "" }) }, text);
  return (total > ROWS || skip > 0) && h("p.line",
    step("Previous", skip > 0, Math.max(0, skip - ROWS)),
    step("Next", skip + ROWS < total, skip + ROWS),
    h("span.muted.push", `${count(skip + 1)} to ${count(Math.min(total, skip + ROWS))} of ${count(total)}`));
}

/** For data that a broker still has without a quorum. `unknown` names the parts that it cannot know. */
export const quorumNotice = (hasQuorum, unknown) =>
  !hasQuorum && notice("critical", `This broker has no contact with a quorum. It shows its last known state, and cannot know ${unknown}.`);

export const topicLink = (topic) => (topic === "(other)" ? topic : link(topic, "topic", { topic }));
export const groupLink = (name) => link(name, "group", { name });
export const queueLink = ({ topic, queue }) => link(`${topic} / ${queue}`, "queue", { topic, queue });
export const coreName = ({ broker, shard }) => `Broker ${broker}, shard ${shard}`;
