// The dialogs of the actions. While the user types, the broker previews the action: what it would destroy, and the
// command line that does the same. Only a form whose current values have a preview can be sent.

import { post } from "./api.js";
import { address, h, notice, select, setValue, table, update, valueOf, visible } from "./dom.js";
import { count } from "./units.js";

const TYPING_PAUSE_MS = 250;
const REFRESH_MS = 3000;
/** A preview lists so many partitions. Its sentences count all. */
const OFFSETS_MAX = 100;
const POLICIES = { delete: "delete: by age and size", compact: "compact: keep the latest of each key", "compact,delete": "compact and delete", queue: "queue: keep until finished" };

const input = (label, name, attributes = {}) => h("label", label, h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes }));
const number = (label, name, attributes) => input(label, name, { type: "number", min: 0, ...attributes });
const area = (label, name, rows, placeholder) => h("label", label, h("textarea", { name, rows, placeholder, spellcheck: "false" }));
const choice = (label, name, options) => h("label", label, select(name, options));
/** A field that is shown only while the field `to` has its name as value. */
const target = (label) => (label.classList.add("target"), label);

const settings = (configHint) => [
  h("div.pair", number("Partitions", "partitions", { min: 1 }), choice("Policy", "policy", POLICIES)),
  h("div.pair",
    input("Keep for", "retention", { placeholder: "12h, 7d, forever" }),
    input("Keep per partition", "retention_bytes", { placeholder: "10GiB, unlimited" })),
  area(`Other configs, with Kafka's names${configHint}`, "configs", 2, "max.message.bytes=2000000"),
];

const lines = (text = "") => text.split("\n").filter((line) => line.trim());
const listOf = (value) => (value === undefined ? undefined : [value]);
const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/**
 * By the name of the operation. `title` and `form` get the button's `fields`, which are sent with the form, and
 * its `hints`, which are not. A field that keeps its value of `hints.current` is not sent. `confirms` names a field
 * whose value the user must type. `next` is the address after a success. `input` turns the filled fields into
 * the input of the operation, and `done` turns its result and input into a sentence, or throws if nothing was done.
 */
const ACTIONS = {
  "produce": {
    button: "Produce",
    title: ({ topic }) => `Produce to ${topic}`,
    form: () => [
      h("div.pair", input("Key", "key", { placeholder: "none" }), number("Partition", "partition", { placeholder: "by key" })),
      h("p.muted", "Keys are partitioned as in the Java client. For the default of librdkafka or confluent-kafka, enter the partition."),
      area("Value", "value", 5),
      area("Headers", "headers", 2, "name=value, one per line"),
      h("label.check", h("input", { name: "tombstone", type: "checkbox" }), "Send a null value (a tombstone)"),
    ],
    input: ({ tombstone, value = "", headers, ...rest }) =>
      ({ ...rest, value: tombstone ? null : value, headers: lines(headers) }),
    done: ({ partition, offset }) => `Stored the record in partition ${partition} at offset ${offset}.`,
  },
  "topic/create": {
    button: "Create topic",
    title: () => "Create a topic",
    form: () => [input("Name", "topic"), settings("")],
    input: (fields) => ({ topic: "", ...fields, configs: lines(fields.configs) }),
    done: ({ name, partitions }) => `Created topic ${name} with ${counted(partitions, "partition")}.`,
    next: ({ topic }) => address("topic", { topic }),
  },
  "topic/alter": {
    button: "Change settings",
    title: ({ topic }) => `Change ${topic}`,
    form: () => settings(". A name alone restores the default"),
    input: ({ configs, ...rest }) => ({
      ...rest,
      configs: lines(configs).filter((line) => line.includes("=")),
      deleted_configs: lines(configs).filter((line) => !line.includes("=")),
    }),
    done: ({ name }) => `Changed topic ${name}.`,
  },
  "topic/protect": {
    button: "Protect",
    title: ({ topic }) => `Protect ${topic} against deletion`,
    done: ({ name }) => `Topic ${name} is protected against deletion.`,
  },
  "topic/unprotect": {
    button: "Lift protection",
    title: ({ topic }) => `Remove the protection of ${topic}`,
    done: ({ name }) => `Topic ${name} can be deleted again.`,
  },
  "topic/delete": {
    button: "Delete topic",
    title: ({ topic }) => `Delete ${topic}`,
    confirms: "topic",
    next: () => address("topics"),
    done: ({ deleted, grace_ms }) =>
      `Deleted topic ${deleted}.${grace_ms ? ` To bring it back, run: corelog topic undelete ${deleted}` : ""}`,
  },
  "group/reset": {
    button: "Reset offsets",
    title: ({ group }) => `Reset ${group}`,
    form: ({ topics }) => [
      h("div.pair",
        topics.length ? choice("Topic", "topic", topics.map((topic) => [topic, topic])) : input("Topic", "topic"),
        number("Partition", "partition", { placeholder: "all" })),
      h("div.pair",
        choice("New position", "to", { beginning: "The beginning", end: "The end", time: "A time", offset: "An offset", shift: "Shift by records", skipped: "The skipped records" }),
        target(input("Time (local)", "time", { type: "datetime-local", step: 1 })),
        target(number("Offset", "offset")),
        target(number("Records, negative to repeat", "shift", { min: null }))),
    ],
    input: ({ group, topic, partition, to, shift, time = "", offset = "" }) => ({
      group,
      topic,
      partitions: listOf(partition),
      ...({ shift: { shift }, skipped: { skipped: true } }[to] ?? { to: { time: `time:${time}`, offset: `offset:${offset}` }[to] ?? to }),
    }),
    done: (offsets, { group }) => `Set ${counted(offsets.length, "offset")} of group ${group}.`,
  },
  "group/remove-member": {
    button: "Remove",
    title: ({ member }) => `Remove member ${member}`,
    done: ({ removed }) => `Removed member ${removed}.`,
  },
  "group/delete": {
    button: "Delete group",
    title: ({ group }) => `Delete ${group}`,
    confirms: "group",
    next: () => address("groups"),
    done: ({ deleted }) => `Deleted group ${deleted}.`,
  },
  "transaction/abort": {
    button: "Abort",
    title: ({ id }) => `Abort the transaction of ${id}`,
    done: ({ id, aborted }) =>
      (aborted ? `Aborted the transaction of ${id}.` : `No transaction of ${id} was open any more.`),
  },
  "queue/purge": {
    button: "Purge",
    title: ({ topic, queue }) => `Purge ${topic} / ${queue}`,
    confirms: "topic",
    done: ({ canceled }) => `Canceled ${counted(canceled, "job")}.`,
  },
  "queue/release": {
    button: "Release",
    title: ({ topic, queue, jobs }) => `Release ${jobs ? `job ${jobs}` : "all running jobs"} of ${topic} / ${queue}`,
    input: (fields) => ({ ...fields, all: !fields.jobs }),
    done: ({ released }) => `Released ${counted(released, "job")}.`,
  },
  "queue/redrive": {
    button: "Redrive",
    title: ({ topic, queue }) => `Send dead letters back to ${topic} / ${queue}`,
    form: () => h("div.pair",
      input("Only if the reason contains", "reason", { placeholder: "any reason" }),
      input("Only this dead letter", "letter", { placeholder: "PARTITION:OFFSET" })),
    input: ({ letter, ...rest }) => ({ ...rest, letters: listOf(letter) }),
    done: ({ redriven, too_large, of_earlier_topics }) => {
      const rest = (too_large.length ? ` Too large to be sent back: ${too_large.length}, the first at ${too_large[0]}.` : "")
        + (of_earlier_topics ? ` From an earlier topic of this name, and left out: ${count(of_earlier_topics)}.` : "");
      if (redriven === 0) throw new Error(`No dead letter was sent back.${rest || " None matches, or all were sent back before."}`);
      return `Sent back ${counted(redriven, "dead letter")}.${rest}`;
    },
  },
};

let onDone;

/** The handler gets a sentence about the result, and the next address if the action has one. */
export const onActionDone = (handler) => (onDone = handler);

/** Buttons for the actions with these names. */
export const actionButtons = (names, fields, hints = {}) => names.map((name) =>
  h(ACTIONS[name].confirms ? "button.danger" : "button", { "data-action": JSON.stringify({ name, fields, hints }) }, ACTIONS[name].button));

export const commandBox = (command, label = "The same on the command line") => h("div.command",
  h("div.line", h("span.muted", label), h("button.push.copy", { type: "button" }, "Copy")),
  h("pre", { tabindex: 0, role: "group", "aria-label": label }, command));

const previewParts = ({ command, refusal, destroys, notes, offsets }) => [
  refusal && h("p.notice.degraded", refusal),
  destroys.map(({ text }) => h("p.notice.critical", text)),
  notes.map((text) => h("p.notice.degraded", text)),
  offsets.length > 0 && h("div.scrolls", { tabindex: 0, role: "group", "aria-label": "New offsets" }, table(offsets.slice(0, OFFSETS_MAX), "", {
    Partition: (row) => `Partition ${row.partition}`,
    "#Committed": (row) => count(row.from),
    "#New": (row) => count(row.to),
    "#Change": (row) => (row.from == null ? "–" : (row.to - row.from).toLocaleString("en-US", { signDisplay: "exceptZero" })),
  })),
  commandBox(command),
];

class Dialog {
  #name; #action; #fields; #current; #timer;
  /** The values that the shown preview is about, as JSON. Null while there is none. */
  #previewed = null;
  #showsLoss = false;
  #isRunning = false;
  #inputs = h("div.fields");
  #confirmation = h("input", { name: "confirmation", autocomplete: "off", spellcheck: "false" });
  #preview = h("div.fields.preview", { "aria-live": "polite" });
  #problem = h("div.problem", { role: "alert" });
  #submit = h("button.primary", { disabled: "" });
  #element = h("dialog", { "aria-labelledby": "dialog-title" });

  constructor({ name, fields, hints }) {
    [this.#name, this.#action, this.#fields, this.#current] = [name, ACTIONS[name], fields, hints.current ?? {}];
    const { title, button, form, confirms } = this.#action;
    update(this.#inputs, form?.(hints));
    update(this.#submit, button);
    for (const input of this.#inputs.querySelectorAll("[name]")) {
      if (Object.hasOwn(this.#current, input.name)) setValue(input, this.#current[input.name]);
    }
    const cancel = h("button", { type: "button" }, "Cancel");
    const body = h("form.fields", { novalidate: "" },
      h("h2", { id: "dialog-title" }, title(fields)),
      this.#inputs,
      this.#preview,
      confirms && h("label", h("span", "Type ", h("code", fields[confirms]), " to confirm"), this.#confirmation),
      this.#problem,
      h("div.buttons", cancel, this.#submit));
    cancel.addEventListener("click", () => this.#element.close());
    body.addEventListener("submit", (event) => (event.preventDefault(), this.#run()));
    for (const type of ["input", "change"]) this.#inputs.addEventListener(type, () => this.#onInput(TYPING_PAUSE_MS));
    this.#confirmation.addEventListener("input", () => this.#enable());
    // Members, lags and jobs change while the dialog is open.
    const refresh = setInterval(() => this.#isRunning || this.#loadPreview(), REFRESH_MS);
    this.#element.addEventListener("close", () => {
      clearInterval(refresh);
      this.#element.remove();
    });
    this.#element.append(body);
    document.body.append(this.#element);
    this.#element.showModal();
    this.#onInput(0);
  }

  #values() {
    const values = { ...this.#fields };
    for (const input of this.#inputs.querySelectorAll("[name]")) {
      const value = input.type === "checkbox" ? (input.checked ? "yes" : "") : valueOf(input);
      const isKept = Object.hasOwn(this.#current, input.name) && value === String(this.#current[input.name]);
      if (value !== "" && !isKept) values[input.name] = input.type === "number" ? Number(value) : value;
    }
    return this.#action.input?.(values) ?? values;
  }

  /** The browser gives no value for a malformed number, which must not pass for an empty field. */
  #malformedField() {
    return [...this.#inputs.querySelectorAll("label:not([hidden]) input")].find((input) => input.validity.badInput)?.labels[0].textContent;
  }

  #enable() {
    const { confirms } = this.#action;
    const isConfirmed = !confirms || [this.#fields[confirms], visible(this.#fields[confirms])].includes(this.#confirmation.value);
    this.#submit.disabled = this.#isRunning || !isConfirmed || this.#previewed !== JSON.stringify(this.#values());
  }

  #onInput(pauseMs) {
    for (const label of this.#inputs.querySelectorAll(".target")) label.hidden = label.control.name !== label.control.form.elements.to.value;
    const [values, isMalformed] = [JSON.stringify(this.#values()), this.#malformedField()];
    clearTimeout(this.#timer);
    if (values === this.#previewed && !isMalformed) return;
    this.#previewed = null;
    this.#enable();
    this.#timer = setTimeout(() => this.#loadPreview(), pauseMs);
  }

  async #loadPreview() {
    const values = this.#values();
    const malformed = this.#malformedField();
    const answer = malformed
      ? { message: `${malformed} is incomplete` }
      : await post(`api/${this.#name}/preview`, values).catch((error) => error);
    if (JSON.stringify(values) !== JSON.stringify(this.#values())) return;
    update(this.#preview, answer.command ? previewParts(answer) : notice("hint", answer.message));
    this.#previewed = answer.command && !answer.refusal ? JSON.stringify(values) : null;
    this.#showsLoss = answer.destroys?.length > 0;
    this.#submit.classList.toggle("danger", this.#showsLoss);
    this.#enable();
  }

  async #run() {
    if (this.#submit.disabled) return;
    const values = this.#values();
    this.#isRunning = true;
    this.#enable();
    try {
      // The user confirms only a loss that the preview has shown.
      const path = `api/${this.#name}?confirm=${this.#showsLoss}`;
      const result = await post(path, values, "the broker has not answered, so the outcome is unknown");
      const sentence = this.#action.done(result, values);
      this.#element.close();
      onDone(sentence, this.#action.next?.(values));
    } catch (error) {
      // The user may have closed the dialog meanwhile, and must still learn of the failure.
      if (!this.#element.open) document.body.appendChild(this.#element).showModal();
      update(this.#problem, notice("critical", error.message));
      // The action may have had an effect, which the next preview shows.
      this.#previewed = null;
      this.#onInput(0);
    }
    this.#isRunning = false;
    this.#enable();
  }
}

addEventListener("click", async ({ target }) => {
  if (target.dataset?.action) new Dialog(JSON.parse(target.dataset.action));
  if (target.matches?.(".copy")) {
    // The selection also serves where a page without HTTPS may not write to the clipboard.
    const command = target.closest(".command").querySelector("pre");
    getSelection().selectAllChildren(command);
    await navigator.clipboard?.writeText(command.textContent);
  }
});
