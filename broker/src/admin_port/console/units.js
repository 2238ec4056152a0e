// Numbers and times for people. An unknown value is a dash.

const orDash = (format) => (value) => (value == null ? "–" : format(value));

export const count = orDash((value) => value.toLocaleString("en-US"));

/** From nine digits on, a number does not fit a phone's column. It is then rounded up, as in "1.24 billion". */
export const largeCount = orDash((value) =>
  (value < 1e8 ? count(value) : value.toLocaleString("en-US", { notation: "compact", compactDisplay: "long", maximumSignificantDigits: 3, roundingMode: "ceil" })));

export const percent = orDash((value) => `${Math.round(value)} %`);

export const bytes = orDash((value) => {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, value)) / 10));
  const scaled = value / 1024 ** power;
  return `${scaled.toFixed(power && scaled < 100 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
});

export const rate = orDash((value) => `${bytes(value)}/s`);

export const duration = orDash((seconds) => {
  const units = [[31536000, "years"], [86400, "days"], [3600, "hours"], [60, "minutes"]];
  const [size, name] = units.find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${count(Math.round(seconds / size))} ${name}`;
});

export const millis = orDash((ms) => (ms < 1000 ? `${ms} ms` : duration(ms / 1000)));

export const micros = orDash((us) => {
  const [size, name] = [[1e6, "s"], [1e3, "ms"]].find(([size]) => us >= size) ?? [1, "µs"];
  return `${Number((us / size).toPrecision(3))} ${name}`;
});

/** Local time. The Swedish locale writes it as 2026-01-31 12:00:00. A producer may send a number that is no date. */
export const time = (ms) => (isNaN(new Date(ms)) ? `${ms} ms` : new Date(ms).toLocaleString("sv"));

export const clock = (ms) => new Date(ms).toLocaleTimeString("sv");
