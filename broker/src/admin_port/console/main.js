// Shows the page that the address names, and keeps it and the health banner current.
//
// A page has `title(query)` and `panels(query)`. It may name its `section` of the navigation, and the `right` that it
// needs. A panel is one of these:
//
// - `{ controls() }`: inputs for parameters of the address. They stay while these parameters change.
// - `{ api, name, parameters, refreshMs, render(data, query) }`: shows the data of `api`. Each panel fails by itself,
//   with an error that has its `name`. `detail(data)` may name a second, slower request. Its answer is the third
//   argument of `render`, which does not wait for it.
// - `{ mount(element, query, signal) }`: loads its own data until the signal aborts.

import { clients, transactions, users } from "./access.js";
import { onActionDone } from "./actions.js";
import { poll, post, session } from "./api.js";
import { bucket } from "./bucket.js";
import { brokers, lane, lanes } from "./cluster.js";
import { group, groups, queue, queues } from "./consumers.js";
import { h, notice, route, setValue, update } from "./dom.js";
import { core, graphs, moment } from "./graphs.js";
import { health } from "./overview.js";
import { topic, topics } from "./topics.js";

const PAGES = { health, graphs, moment, topics, topic, groups, group, queues, queue, transactions, brokers, core, lanes, lane, bucket, clients, users };
const [banner, cluster, source, result, content, theme, logout, skip] =
  ["banner", "cluster", "source", "result", "content", "theme", "logout", "skip"].map((id) => document.getElementById(id));
const heading = document.querySelector("h1");

const isAllowed = ({ right }) => !right || session.rights[right];

/** The page on the screen: the `key` of its layout, an element for each panel, and the means to `stop` its requests. */
let shown = {};

function show() {
  const { page: wanted, query } = route();
  const name = Object.hasOwn(PAGES, wanted) ? wanted : isAllowed(health) ? "health" : "topics";
  const page = PAGES[name];
  const title = page.title(query);
  const panels = page.panels(query);
  const key = JSON.stringify([name, title, query.tab]);
  shown.stop?.abort();
  if (shown.key !== key) layOut(title, panels, key);
  // These two inputs change the address while the user is still typing.
  for (const input of content.querySelectorAll(".controls [name]:not([name=filter]:focus, [name=time]:focus)")) setValue(input, query[input.name]);
  for (const tab of document.querySelectorAll("header nav a")) tab.ariaCurrent = tab.hash === `#${page.section ?? name}` ? "page" : null;
  shown.stop = new AbortController();
  panels.forEach((panel, index) => start(panel, shown.elements[index], query, shown.stop.signal));
}

function layOut(title, panels, key) {
  const isFirst = !shown.key;
  const elements = panels.map((panel) => (panel.controls ? h("div.controls", panel.controls()) : h("div.panel", h("p.muted", "Loading…"))));
  shown = { key, elements };
  update(heading, title);
  document.title = `${title} · ${session.cluster} · Corelog`;
  content.replaceChildren(...elements);
  result.replaceChildren();
  scrollTo(0, 0);
  // The keyboard continues at the new page, and a screen reader announces it.
  if (!isFirst) heading.focus();
}

function start(panel, element, query, signal) {
  panel.mount?.(element, query, signal);
  if (!panel.api) return;

  let data, detail, detailRequest;
  const render = () => data !== undefined && update(element, panel.render(data, query, detail));
  const onDetail = (answer) => {
    detail = answer;
    render();
  };
  const onData = (answer) => {
    data = answer;
    render();
    if (detailRequest) return;
    detailRequest = panel.detail?.(data);
    if (detailRequest) poll(detailRequest, signal, onDetail, () => onDetail(undefined));
  };
  // Old figures must not pass for current ones, so an error takes their place.
  const onError = (text) => {
    data = undefined;
    update(element, notice("critical", `Cannot show ${panel.name ?? "this"}: ${text}`));
  };
  poll({ parameters: query, ...panel }, signal, onData, onError);
}

const showBanner = (state, text) => update(banner, h(`a.${state}`, { href: "#health" }, text));
const onHealthUnknown = (text) => showBanner("critical", `health unknown: ${text}`);
const forever = new AbortController().signal;

function onSession(data) {
  Object.assign(session, data);
  update(cluster, session.cluster);
  update(source, [session.principal, `seen from broker ${session.broker}`].filter(Boolean).join(" · "));
  for (const tab of document.querySelectorAll("header nav a")) tab.hidden = !isAllowed(PAGES[tab.hash.slice(1)]);
  logout.hidden = !session.token;
  banner.replaceChildren();
  if (isAllowed(health)) {
    poll({ api: "health", refreshMs: 500, timeoutMs: 2500 }, forever, (data) => showBanner(data.state, data.headline), onHealthUnknown);
  }
  addEventListener("hashchange", show);
  show();
}

onActionDone((text, next) => {
  if (next) history.pushState(null, "", next);
  show();
  update(result, h("p.notice.healthy", text));
});

const { style } = document.documentElement;
style.colorScheme = localStorage.theme ?? "";
theme.addEventListener("click", () => {
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = style.colorScheme = isDark ? "light" : "dark";
});
logout.addEventListener("click", () => post("logout", {}).finally(() => location.reload()));
skip.addEventListener("click", () => heading.focus());
addEventListener("keydown", (event) => {
  const search = content.querySelector("input[type=search]");
  if (event.key === "/" && search && !event.target.closest("input, textarea, select, dialog")) {
    event.preventDefault();
    search.focus();
  }
});
poll({ api: "session", timeoutMs: 2500 }, forever, onSession, onHealthUnknown);
