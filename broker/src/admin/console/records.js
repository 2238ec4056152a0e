// The browser of records. Keys, values and headers are untrusted bytes, and are only ever shown as text nodes.

import { control, h, select, step } from "./dom.js";
import { bytes, count, time } from "./units.js";

const INDENT_MAX = 16;

const decode = (field) => Uint8Array.from(atob(field.base64), (it) => it.charCodeAt(0));
const digits = (number, width) => number.toString(16).padStart(width, "0");
const utf8 = (data, isCut) => new TextDecoder("utf-8", { ignoreBOM: true }).decode(data, { stream: isCut });

/** Escapes control characters, and those that reverse the direction of the text. */
const visible = (text) => text.replace(/(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu, (it) => `\\u${digits(it.charCodeAt(0), 4)}`);

function hex(data) {
  const width = innerWidth > 760 ? 16 : 4;
  return Array.from({ length: Math.ceil(data.length / width) }, (_, line) => {
    const part = [...data.subarray(line * width, (line + 1) * width)];
    const letters = part.map((it) => (it >= 32 && it < 127 ? String.fromCharCode(it) : ".")).join("");
    return `${digits(line * width, 4)}  ${part.map((it) => digits(it, 2)).join(" ").padEnd(3 * width)} ${letters}`;
  }).join("\n");
}

/** Returns null unless the text is JSON. Keeps its tokens: printing the parsed value would round large numbers. */
function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|\s+/g, (token) => {
    switch (token) {
      case "{": case "[": depth++; return token + newline();
      case "}": case "]": depth--; return newline() + token;
      case ",": return token + newline();
      case ":": return ": ";
      default: return token.trim();
    }
  });
}

/** Without a format, binary data is shown as hex and all else as text. */
function show(field, format) {
  if (!field?.length) return h("p.muted", field ? "empty" : "null");
  const data = decode(field);
  const isCut = data.length < field.length;
  const text = utf8(data, isCut);
  const json = format === "json" ? indented(text) : text;
  const isHex = format ? format === "hex" : /[\0-\x08\ufffd]/.test(text);
  return [
    isHex ? h("pre.hex", hex(data)) : h("pre", visible(json ?? text)),
    isCut ? h("p.muted", `The first ${bytes(data.length)} of ${bytes(field.length)}`) : json === null && h("p.muted", "Not JSON"),
  ];
}

function record(it, format) {
  const plain = format === "json" ? "" : format;
  const header = ({ name, value }) => h("div.line", h("pre.muted", visible(utf8(decode(name)))), show(value, plain));
  return h("article.card.record",
    h("div.line",
      h("strong", `Offset ${count(it.offset)}`),
      h("span.muted", time(it.append_time_ms), Math.abs(it.timestamp_ms - it.append_time_ms) > 1000 && ` · created ${time(it.timestamp_ms)}`),
      h("span.muted.push", bytes(it.value?.length))),
    h("dl",
      it.key && [h("dt", "Key"), h("dd", show(it.key, plain))],
      h("dt", "Value"), h("dd", show(it.value, format)),
      it.headers.length > 0 && [h("dt", "Headers"), h("dd", it.headers.map(header), it.headers_omitted > 0 && h("p.muted", `and ${it.headers_omitted} more`))]));
}

const steps = ({ start, end, first, next, previous }) => h("p.line",
  step("Oldest", first > start, { offset: start, time: "" }),
  step("Older", first > start, { offset: previous, time: "" }),
  step("Newer", next < end, { offset: next, time: "" }),
  step("Newest", true, { offset: "", time: "" }));

export const records = {
  title: ({ topic }) => `Topic ${topic}`,
  section: "topics",
  controls: () => [
    control("Partition", h("input", { name: "partition", type: "number", min: 0, placeholder: 0 }), { offset: "" }),
    control("From offset", h("input", { name: "offset", type: "number", min: 0 }), { time: "" }),
    control("Show as", select("format", { "": "Auto", text: "Text", json: "JSON", hex: "Hex" })),
    control("From timestamp (local)", h("input", { name: "time", type: "datetime-local", step: 1 }), { offset: "" }),
  ],
  parameters: (query) => ({ ...query, time: query.time ? Date.parse(query.time) : "" }),
  render(data, { partition = 0, format }) {
    document.querySelector("[name=partition]").max = data.partitions - 1;
    const offsets = data.end > data.start ? `offsets ${count(data.start)} to ${count(data.end - 1)}` : "empty";
    return [
      h("div.line", steps(data), h("span.muted.push", `Partition ${partition} of ${count(data.partitions)} · ${offsets}`)),
      data.records.map((it) => record(it, format)),
      data.problem ? h("p.notice.degraded", data.problem) : !data.records.length && h("p.card", "No records from this position on."),
      data.records.length > 5 && steps(data),
    ];
  },
};
