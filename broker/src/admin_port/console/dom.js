// Builds the pages' elements. Strings always become text nodes: no code here parses markup.

const SVG_TAGS = ["svg", "path", "line"];

/** Escapes control characters, and those that reverse the direction of the text. Clients choose names and records. */
export const visible = (text) =>
  text.replace(/(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu, (letter) => `\\u${letter.charCodeAt(0).toString(16).padStart(4, "0")}`);

const nodes = (children) => children
  .flat(Infinity)
  .filter((child) => child != null && child !== false && child !== "")
  .map((child) => (child instanceof Node ? child : new Text(visible(String(child)))));

/** `h("p.muted", { title: "attributes are optional" }, "children")`. An attribute that is null or false is left out. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.includes(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  if (classes.length) element.classList.add(...classes);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null && value !== false) element.setAttribute(name, value);
  }
  element.append(...nodes(children));
  return element;
}

/** Changes the existing nodes where it can, so that focus, selections and clicks survive a refresh. */
export function update(parent, children) {
  const wanted = nodes([children]);
  wanted.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    // A button keeps no focus if it now stands for another action.
    else if (old instanceof Element && old.tagName === node.tagName && old.tagName !== "BUTTON") adapt(old, node);
    else old.replaceWith(node);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function adapt(old, wanted) {
  for (const name of old.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) old.setAttribute(name, value);
  update(old, [...wanted.childNodes]);
}

/** The page and its parameters, from an address such as `#topic?topic=orders`. */
export function route() {
  const [page, query] = location.hash.slice(1).split("?");
  return { page, query: Object.fromEntries(new URLSearchParams(query)) };
}

export function address(page, query = {}) {
  const parameters = new URLSearchParams(Object.entries(query).filter(([, value]) => value !== "" && value != null));
  return parameters.size ? `#${page}?${parameters}` : `#${page}`;
}

/** The address of this page with other parameters. */
export const changed = (changes) => address(route().page, { ...route().query, ...changes });

export const link = (text, page, query) => h("a", { href: address(page, query) }, text);

/** The value of an input. A time is in Unix ms, so that an address means the same in every time zone. */
export const valueOf = (input) => (input.type === "datetime-local" && input.value ? String(Date.parse(input.value)) : input.value);

export function setValue(input, value = "") {
  const isTime = input.type === "datetime-local" && value;
  input.value = isTime ? new Date(Number(value)).toLocaleString("sv").replace(" ", "T") : value;
}

/** A labeled input for the parameter of its name. `resets`: parameters that a new value makes void. */
export function control(label, input, resets = {}) {
  // A list is filtered while the user types. A search through records waits for Enter.
  input.addEventListener(input.name === "filter" ? "input" : "change", () => {
    location.replace(changed({ ...resets, [input.name]: valueOf(input) }));
  });
  return h("label", label, input);
}

/** `options`: values with their texts, as an object or as a list of pairs. */
export const select = (name, options) =>
  h("select", { name }, (Array.isArray(options) ? options : Object.entries(options)).map(([value, text]) => h("option", { value }, text)));

export const badge = (state) => h(`span.badge.${state}`, state);

/** A sentence of the broker, with its `commands` set apart. */
export const prose = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));

/** `tone`: healthy, degraded or critical. Any other is gray. */
export const notice = (tone, text) => h(`p.notice.${tone}`, prose(text));

export const figures = (values) =>
  h("dl.figures", Object.entries(values).map(([name, value]) => h("div", h("dt", name), h("dd", value))));

/** `columns` maps headings to cells. A heading with a leading # is for numbers. */
export function table(rows, empty, columns) {
  if (!rows.length) return h("div.card", h("p", prose(empty)));
  const all = Object.entries(columns)
    .filter(([, cell]) => cell)
    .map(([heading, cell]) => ({ name: heading.replace("#", ""), kind: heading[0] === "#" ? ".number" : "", cell }));
  return h("table",
    h("thead", h("tr", all.map(({ name, kind }) => h(`th${kind}`, { scope: "col" }, name)))),
    h("tbody", rows.map((row) => h("tr", all.map(({ name, kind, cell }) => h(`td${kind}`, { "data-label": name }, [cell(row)]))))));
}
