// Builds the pages' elements. Strings always become text nodes: no code here parses markup.

const present = (children) => children.flat(Infinity).filter((it) => it != null && it !== false);

/** `h("p.muted", { title: "attributes are optional" }, "children")` */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  element.classList.add(...classes);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null) element.setAttribute(name, value);
  }
  element.append(...present(children));
  return element;
}

/** Replaces only the nodes that differ, so that focus, selections and clicks survive a refresh. */
export function update(parent, children) {
  const nodes = present([children]);
  nodes.forEach((node, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(node);
    else if (old.cloneNode().isEqualNode(node.cloneNode())) update(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

/** The page and its parameters, from an address such as `#records?topic=orders`. */
export function route() {
  const [page, query] = location.hash.slice(1).split("?");
  return { page, query: Object.fromEntries(new URLSearchParams(query)) };
}

const address = (page, query) => `#${page}?${new URLSearchParams(Object.entries(query).filter(([, it]) => it !== ""))}`;
const changed = (changes) => address(route().page, { ...route().query, ...changes });

export const link = (text, page, query) => h("a", { href: address(page, query) }, text);

/** A link to this page with other parameters. */
export const step = (text, isPossible, changes) => h("a", { href: isPossible ? changed(changes) : null }, text);

/** A labeled input for the parameter of its name. `resets`: parameters that a new value makes void. */
export function control(label, input, resets = {}) {
  input.addEventListener(input.type === "search" ? "input" : "change", () => {
    location.replace(changed({ ...resets, [input.name]: input.value }));
  });
  return h("label", label, input);
}

export const select = (name, options) =>
  h("select", { name }, Object.entries(options).map(([value, text]) => h("option", { value }, text)));

export const badge = (state) => h(`span.badge.${state}`, state);

/** A sentence of the broker, with its `commands` set apart. */
export const prose = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", part) : part));

export const figures = (values) =>
  h("dl.figures", Object.entries(values).map(([name, value]) => h("div", h("dt", name), h("dd", value))));

/** `columns` maps headings to cells. A heading with a leading # is for numbers. */
export function table(rows, empty, columns) {
  if (!rows.length) return h("div.card", h("p", prose(empty)));
  const all = Object.entries(columns).map(([name, cell]) => [name.replace("#", ""), name[0] === "#" ? ".number" : "", cell]);
  return h("table",
    h("thead", h("tr", all.map(([name, kind]) => h(`th${kind}`, name)))),
    h("tbody", rows.map((row) => h("tr", all.map(([name, kind, cell]) => h(`td${kind}`, { "data-label": name }, cell(row)))))));
}
