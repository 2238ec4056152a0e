// Shows the page that the address names, and keeps it and the health banner current.
//
// A page has `title(query)` and `render(data, query)`, and its data is at `api/NAME`. It may have `controls()`,
// `parameters(query)` for the request, a `section` of the navigation, and `refreshMs`.

import { brokers, health } from "./cluster.js";
import { h, prose, route, update } from "./dom.js";
import { group, groups, queues, topics } from "./lists.js";
import { records } from "./records.js";

const PAGES = { health, brokers, topics, records, groups, group, queues };
const RETRY_MS = 2000;
const [banner, source, heading, problem, content, theme, logout] =
  ["banner", "source", "heading", "problem", "content", "theme", "logout"].map((id) => document.getElementById(id));

/** The login page returns to the page that is shown now. */
const showLogin = () => location.replace(`login${location.hash}`);

/** Loads a path again and again, except in a hidden tab. Returns a function that ends this. */
function poll(path, { refreshMs, timeoutMs }, onData, onError) {
  const stop = new AbortController();
  async function load() {
    const signal = AbortSignal.any([stop.signal, AbortSignal.timeout(timeoutMs)]);
    const begun = performance.now();
    try {
      const response = await fetch(path, { signal });
      if (response.status === 401) showLogin();
      if (!response.ok) throw new Error(await response.text());
      onData(await response.json());
      return refreshMs && Math.max(refreshMs, performance.now() - begun);
    } catch (error) {
      if (!stop.signal.aborted) onError(error.name === "Error" ? error.message : "this console's broker does not answer");
      return RETRY_MS;
    }
  }
  async function repeat() {
    const pause = await load();
    if (pause && !stop.signal.aborted) setTimeout(() => requestAnimationFrame(repeat), pause);
  }
  repeat();
  return () => stop.abort();
}

let shown = {};

function show() {
  const { page: wanted, query } = route();
  const name = Object.hasOwn(PAGES, wanted) ? wanted : "health";
  const page = PAGES[name];
  const title = page.title(query);
  if (shown.title !== title) {
    heading.replaceChildren(h("h1", title), h("div.controls", page.controls?.()));
    content.replaceChildren(h("p.muted", "Loading…"));
    showProblem("");
    document.title = `${title} · Corelog`;
  }
  for (const input of heading.querySelectorAll("[name]:not(:focus)")) input.value = query[input.name] ?? "";
  for (const tab of document.querySelectorAll("nav a")) tab.ariaCurrent = tab.hash === `#${page.section ?? name}` ? "page" : null;
  scrollTo(0, 0);
  shown.stop?.();
  const path = `api/${name}?${new URLSearchParams(page.parameters?.(query) ?? query)}`;
  const render = (data) => {
    showProblem("");
    if (page === health) showBanner(data.state, data.headline);
    update(content, page.render(data, query));
  };
  shown = { title, stop: poll(path, { ...page, timeoutMs: 15000 }, render, showProblem) };
}

function showProblem(text) {
  problem.replaceChildren(...prose(text && `Cannot load this page: ${text}`));
  problem.hidden = !text;
  content.classList.toggle("outdated", Boolean(text));
}

const showBanner = (state, text) => update(banner, h(`a.${state}`, { href: "#health" }, text));

function watchHealth() {
  poll("api/health", { refreshMs: 500, timeoutMs: 2500 }, (data) => showBanner(data.state, data.headline),
    (text) => showBanner("critical", `health unknown: ${text}`));
}

// The session says who is logged in. A user who may not see the health gets no banner, and begins at the topics.
poll("api/session", { timeoutMs: 2500 }, (session) => {
  source.textContent = [session.principal, `seen from broker ${session.broker}`].filter(Boolean).join(" · ");
  for (const page of session.denied) document.querySelector(`nav a[href="#${page}"]`).hidden = true;
  if (session.denied.includes("health")) {
    banner.replaceChildren();
    document.querySelector(".brand").hash = "topics";
    if (["", "health"].includes(route().page)) location.replace("#topics");
  } else {
    watchHealth();
  }
  logout.hidden = !session.token;
  logout.onclick = async () => {
    await fetch("logout", { method: "POST", headers: { "Content-Type": "application/json", "X-Corelog-Token": session.token }, body: "{}" });
    location.reload();
  };
}, (text) => showBanner("critical", `health unknown: ${text}`));

const { style } = document.documentElement;
theme.addEventListener("click", () => {
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = style.colorScheme = isDark ? "light" : "dark";
});
// A link to the current address loads it again: "Newest" among the records.
content.addEventListener("click", ({ target }) => target.href === location.href && show());
addEventListener("hashchange", show);
show();
style.colorScheme = localStorage.theme ?? "";
