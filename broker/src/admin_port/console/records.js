// Browses, searches and tails the records of a topic. The broker reads only while this page asks for the next step.

import { get } from "./api.js";
import { control, h, notice, select, update } from "./dom.js";
import { recordHeadings, recordRow } from "./record.js";
import { bytes, count } from "./units.js";

const PAGE_RECORDS = 50;
const TAIL_RECORDS_MAX = 200;
/** A search pauses after each such amount, until the user lets it continue. */
const SEARCH_BYTES_MAX = 2 * 1024 ** 3;

class Scan {
  #query; #signal; #isLive;
  /** One of "running", "paused", "complete" and "failed". */
  #state = "running";
  /** The latest answer. Its `scan` names the next step. */
  #answer = {};
  #shown = 0;
  #omitted = 0;
  #hasJumped = false;
  #isStopWanted = false;
  #problem = "";
  #status = h("span.muted", { role: "status" });
  #progress = h("progress", { "aria-label": "Fraction of the topic searched" });
  #button = h("button");
  #notices = h("div.panel");
  #rows = h("div");
  #list = h("div.card.records", recordHeadings(), this.#rows);

  constructor(element, query, signal) {
    [this.#query, this.#signal, this.#isLive] = [query, signal, query.from === "live"];
    this.#button.addEventListener("click", () => this.#onButton());
    const bar = h("div.line.scan", this.#status, this.#progress, this.#button);
    // The button stays where the user looks: above a tail or a search, and below a list.
    element.replaceChildren(this.#notices, ...(this.#isLive || query.text ? [bar, this.#list] : [this.#list, bar]));
    this.#run();
  }

  #onButton() {
    if (this.#state === "running") {
      // The step in flight ends first, so that its records are not lost.
      this.#isStopWanted = true;
      return;
    }
    if (this.#state !== "paused") {
      this.#rows.replaceChildren();
      [this.#shown, this.#omitted, this.#hasJumped, this.#problem] = [0, 0, false, ""];
    }
    if (this.#state !== "paused" || this.#isLive) this.#answer = {};
    this.#run();
  }

  async #run() {
    const [shownMax, bytesMax] = [this.#shown + PAGE_RECORDS, (this.#answer.bytes ?? 0) + SEARCH_BYTES_MAX];
    [this.#state, this.#isStopWanted] = ["running", false];
    while (this.#state === "running" && !this.#signal.aborted) {
      this.#render();
      try {
        this.#add(await get("records", { ...this.#query, scan: this.#answer.scan ?? "", count: Math.max(1, shownMax - this.#shown) }));
        const isFull = !this.#isLive && (this.#shown >= shownMax || this.#answer.bytes >= bytesMax);
        if (!this.#answer.scan) this.#state = "complete";
        else if (isFull || this.#isStopWanted) this.#state = "paused";
      } catch (error) {
        [this.#state, this.#problem] = ["failed", error.message];
      }
    }
    this.#render();
  }

  #add(answer) {
    const rows = answer.records.map((record) => recordRow(record, this.#query));
    this.#answer = answer;
    this.#shown += rows.length;
    if (!this.#isLive) return this.#rows.append(...rows);
    this.#omitted += answer.omitted;
    this.#hasJumped ||= answer.has_jumped;
    this.#rows.prepend(...rows.reverse());
    while (this.#rows.children.length > TAIL_RECORDS_MAX) this.#rows.lastChild.remove();
  }

  #statusText() {
    const { total, unread, bytes: read, records, failed_partitions } = this.#answer;
    if (!records) return this.#state === "failed" ? "" : "Loading…";
    if (this.#isLive) {
      const omitted = this.#omitted ? `, and ${count(this.#omitted)} that came too fast to be shown` : "";
      return `${this.#state === "running" ? "Live" : "Stopped"} · ${count(this.#shown)} new${omitted}`;
    }
    const isWhole = this.#state === "complete" && !failed_partitions;
    if (this.#query.text) {
      const hint = isWhole && !this.#shown ? ". The search compares bytes: case and JSON escapes matter." : "";
      return `${count(this.#shown)} found · searched ${isWhole ? "all" : `${count(total - unread)} of`} ${count(total)} offsets, ${bytes(read)}${hint}`;
    }
    if (!this.#shown) return isWhole ? "No records from this position on." : "";
    return `${count(this.#shown)} shown${isWhole ? " · no further records" : ""}`;
  }

  #render() {
    const { total, unread, held_back, problems = [], failed_partitions } = this.#answer;
    const resume = this.#isLive ? "Resume" : this.#query.text ? "Search further" : "More";
    update(this.#button, { running: "Stop", paused: resume, complete: "Reload", failed: "Try again" }[this.#state]);
    update(this.#status, this.#statusText());
    this.#list.hidden = !this.#shown;
    this.#progress.hidden = !this.#query.text || this.#isLive || !total;
    if (total) this.#progress.value = 1 - unread / total;
    update(this.#notices, [
      this.#problem && notice("critical", `Cannot show the records: ${this.#problem}`),
      problems.length > 0 && notice("critical", `This list is incomplete. Partitions that failed: ${count(failed_partitions)}. ${problems.join("; ")}`),
      held_back > 0 && notice("degraded", `An open transaction holds back the last ${count(held_back)} offsets.`),
      this.#hasJumped && notice("degraded", "The topic grows faster than the console reads, so the tail has skipped records."),
    ]);
  }
}

const START = { "": "Newest first", oldest: "Oldest first" };
const PLACES = { "": "Anywhere", "exact-key": "Whole key", key: "Key", value: "Value", header: "Headers" };

const searchControls = () => [
  control("Search (Enter)", h("input.wide", { name: "text", type: "search", maxlength: 1000 })),
  control("In", select("in", PLACES)),
  control("Partition", h("input", { name: "partition", type: "number", min: 0, placeholder: "all" })),
];

const formatControl = () => control("Show as", select("format", { "": "Auto", text: "Text", json: "JSON", hex: "Hex" }));

export const recordPanels = () => [
  {
    controls: () => [
      searchControls(),
      control("Read", select("from", START), { offset: "", time: "" }),
      control("From offset", h("input", { name: "offset", type: "number", min: 0 }), { from: "oldest", time: "" }),
      control("Appended since (local)", h("input", { name: "time", type: "datetime-local", step: 1 }), { from: "oldest", offset: "" }),
      formatControl(),
    ],
  },
  { mount: (element, query, signal) => new Scan(element, query, signal) },
];

export const tailPanels = () => [
  { controls: () => [searchControls(), formatControl()] },
  { mount: (element, query, signal) => new Scan(element, { ...query, from: "live" }, signal) },
];
