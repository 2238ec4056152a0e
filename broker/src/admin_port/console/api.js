// Requests to the admin port, and the facts about the user's session.

const RETRY_MS = 2000;
const TIMEOUT_MS = 15000;

/** Broker, principal, token and rights. `main.js` fills it before it shows the first page. */
export const session = { rights: {} };

/** Returns the answer's JSON, or throws an error with a sentence for the user. `silence` is that for a missing answer. */
async function request(path, options, silence) {
  let response, text;
  try {
    response = await fetch(path, options);
    text = await response.text();
  } catch {
    throw new Error(silence);
  }
  // The login page returns to the page that is shown now.
  if (response.status === 401) location.replace(`login${location.hash}`);
  const isJson = response.headers.get("Content-Type") === "application/json";
  if (!response.ok) throw new Error(isJson ? JSON.parse(text).error.message : text.trim());
  return JSON.parse(text);
}

export function get(name, parameters, timeoutMs = TIMEOUT_MS) {
  const options = { signal: AbortSignal.timeout(timeoutMs) };
  return request(`api/${name}?${new URLSearchParams(parameters)}`, options, "this console's broker does not answer");
}

export function post(path, fields, silence = "this console's broker does not answer") {
  const headers = { "Content-Type": "application/json", "X-Corelog-Token": session.token ?? "" };
  return request(path, { method: "POST", headers, body: JSON.stringify(fields) }, silence);
}

/** Loads again and again until `signal` aborts, except in a hidden tab. Without `refreshMs`, it ends after one success. */
export async function poll({ api, parameters = {}, refreshMs, timeoutMs }, signal, onData, onError) {
  while (!signal.aborted) {
    const begun = performance.now();
    const { data, error } = await get(api, parameters, timeoutMs).then((data) => ({ data }), (error) => ({ error }));
    if (signal.aborted) return;
    if (error) onError(error.message);
    else onData(data);
    if (!error && !refreshMs) return;
    const pause = error ? RETRY_MS : Math.max(refreshMs, performance.now() - begun);
    await new Promise((resume) => setTimeout(() => requestAnimationFrame(resume), pause));
  }
}
