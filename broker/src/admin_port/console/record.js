// One record: a line that unfolds. Keys, values and headers are untrusted bytes, and are only ever shown as text nodes.

import { h, link } from "./dom.js";
import { bytes, count, time } from "./units.js";

const INDENT_MAX = 16;
const PREVIEW_BYTES_MAX = 300;

const decode = (field) => Uint8Array.from(atob(field.base64), (letter) => letter.charCodeAt(0));
const digits = (number, width) => number.toString(16).padStart(width, "0");
const utf8 = (data, isCut) => new TextDecoder("utf-8", { ignoreBOM: true }).decode(data, { stream: isCut });

const isBinary = (text) => /[\0-\x08\ufffd]/.test(text);

function hex(data) {
  const width = innerWidth > 760 ? 16 : 4;
  return Array.from({ length: Math.ceil(data.length / width) }, (_, line) => {
    const part = [...data.subarray(line * width, (line + 1) * width)];
    const letters = part.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    return `${digits(line * width, 4)}  ${part.map((byte) => digits(byte, 2)).join(" ").padEnd(3 * width)} ${letters}`;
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

/** Without a format, binary data is shown as hex, and JSON is indented. */
function whole(field, format) {
  if (!field?.length) return h("p.muted", field ? "empty" : "null");
  const data = decode(field);
  const isCut = data.length < field.length;
  const text = utf8(data, isCut);
  const json = format === "text" ? text : indented(text);
  const isHex = format ? format === "hex" : isBinary(text);
  return [
    h(isHex ? "pre.hex" : "pre", { tabindex: isHex || data.length > 100 ? 0 : null }, isHex ? hex(data) : json ?? text),
    isCut ? h("p.muted", `The first ${bytes(data.length)} of ${bytes(field.length)}`) : format === "json" && json === null && h("p.muted", "Not JSON"),
  ];
}

function beginning(field, format) {
  if (!field?.length) return h("span.muted", field ? "empty" : "null");
  const data = decode(field).subarray(0, PREVIEW_BYTES_MAX);
  const text = utf8(data, data.length < field.length);
  const isHex = format ? format === "hex" : isBinary(text);
  return h("span.mono", isHex ? [...data].map((byte) => digits(byte, 2)).join(" ") : text);
}

function details(record, { topic, format }) {
  const { partition, offset, headers } = record;
  const plain = format === "json" ? "" : format;
  const header = ({ name, value }) => h("div.line", h("pre.muted", utf8(decode(name))), whole(value, plain));
  return h("dl",
    h("dt", "Key"), h("dd", whole(record.key, plain)),
    h("dt", "Value"), h("dd", whole(record.value, format)),
    headers.length > 0 && [h("dt", "Headers"), h("dd", headers.map(header), record.headers_omitted > 0 && h("p.muted", `and ${record.headers_omitted} more`))],
    h("dt", "Record"),
    h("dd.line",
      h("span.muted", `${bytes(record.value?.length ?? 0)} · timestamp ${time(record.timestamp_ms)}`),
      link("Continue from here", "topic", { topic, partition, from: "oldest", offset, format })));
}

export const recordHeadings = () =>
  h("div.headings.muted", { "aria-hidden": "true" }, ["Partition:offset", "Appended", "Key", "Value"].map((text) => h("span", text)));

export function recordRow(record, query) {
  const row = h("details.record", h("summary",
    h("strong", `${record.partition}:${record.offset}`),
    h("span.muted", time(record.append_time_ms)),
    beginning(record.key, query.format === "hex" ? "hex" : ""),
    beginning(record.value, query.format === "json" ? "" : query.format)));
  row.addEventListener("toggle", () => row.append(details(record, query)), { once: true });
  // A link to one record shows it unfolded.
  row.open = query.partition === String(record.partition) && query.offset === String(record.offset);
  return row;
}
