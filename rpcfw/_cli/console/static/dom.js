// Builds and updates elements. Strings always become text nodes, so data from a service is never parsed as markup.

const SVG_TAGS = new Set(["svg", "g", "line", "path", "rect", "text", "title"]);
const PAGE_ROWS = 50;
const { compare } = new Intl.Collator("en", { numeric: true });

/** Create an element from "tag.class.class". Attributes named "on..." are event handlers. */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  if (classes.length) node.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node[name] = value;
    else if (value !== false && value != null) node.setAttribute(name, value === true ? "" : value);
  }
  node.append(...children.flat(Infinity).filter((child) => child != null && child !== false && child !== ""));
  return node;
}

/** Make the children of `parent` equal to `wanted`. Nodes are reused, which preserves focus and selected text.
 * If the focused node has to go, the focus moves to the nearest ancestor with a `tabindex`. */
export function patch(parent, ...wanted) {
  const hadFocus = parent.contains(document.activeElement);
  const nodes = [...h("div", {}, ...wanted).childNodes];
  const keys = new Set(nodes.map((node) => node.dataset?.key));
  for (const old of [...parent.children]) if (old.dataset.key && !keys.has(old.dataset.key)) old.remove();
  const oldKeys = new Set([...parent.children].map((old) => old.dataset.key));
  nodes.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (node.dataset?.key && !oldKeys.has(node.dataset.key)) old.before(node);
    else if (old.nodeName !== node.nodeName || old.dataset?.key !== node.dataset?.key) old.replaceWith(node);
    else if (node.nodeType === Node.TEXT_NODE) old.data === node.data || (old.data = node.data);
    else {
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of node.attributes)
        if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      old.onclick = node.onclick;
      patch(old, ...node.childNodes);
    }
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
  const hasLostFocus = hadFocus && !parent.contains(document.activeElement);
  if (hasLostFocus) parent.closest("[tabindex]")?.focus({ preventScroll: true });
}

/** Wrap an update so that the row under the pointer stays there when the tables above it grow. */
export const anchored = (update) => (data) => {
  const row = document.querySelector("tr:hover");
  const top = row?.getBoundingClientRect().top;
  update(data);
  if (row?.isConnected && row.getBoundingClientRect().top !== top) scrollBy(0, row.getBoundingClientRect().top - top);
};

export const number = (value) =>
  value.toLocaleString("en", { maximumFractionDigits: value < 1 ? 2 : value < 100 ? 1 : 0 });
export const percent = (share) => `${number(100 * share)}%`;
export function duration(ms) {
  if (ms == null) return "–";
  return ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`;
}
export const badge = (tone, text) => h(`span.badge.${tone}`, {}, text);
export const empty = (text) => h("p.card.empty", {}, text);
export const field = (label, control) => h("label", {}, label, control);
export const serviceUrl = (name, tab = "") => `#/service/${encodeURIComponent(name)}/${tab}`;

/** Return a table with a filter and pages, and a function that updates its rows.
 * A column is [title, cell, class, sort key]. */
export function table(title, columns, keyOf, textOf = keyOf) {
  let rows = [];
  let nothing = "";
  let page = 0;
  let sorted;
  let direction;
  let places = new Map();
  const body = h("div.stack");
  const turn = (to) => {
    page = to;
    draw();
  };
  function pageButton(text, to, isDisabled) {
    function onclick({ target }) {
      turn(to);
      target.scrollIntoView({ block: "nearest" }); // pages differ in length
    }
    // `disabled` would take the focus from the button. `draw` keeps the page within its limits.
    return h("button", { "aria-disabled": `${isDisabled}`, onclick }, text);
  }
  const label = `Filter ${title.toLowerCase()}`;
  const filter = h("input", { type: "search", placeholder: "Filter", "aria-label": label, oninput: () => turn(0) });
  function sortBy(column) {
    direction = sorted === column ? -direction : column[2] === "number" ? -1 : 1;
    [sorted, places] = [column, new Map()];
    turn(0);
  }
  function inOrder(found) {
    if (!sorted) return found;
    // The order is frozen while the user points at a row, so that a button cannot move away.
    const isHeld = places.size && body.querySelector("tbody:hover, tbody :focus-visible");
    const [, cell, , sortKey] = sorted;
    function rank(row) {
      if (isHeld) return direction * (places.get(keyOf(row)) ?? rows.length);
      return sortKey ? sortKey(row) : h("p", {}, cell(row)).textContent;
    }
    found = found
      .map((row) => [rank(row) ?? -1, row])
      .sort(([a], [b]) => direction * (typeof a === "number" ? a - b : compare(a, b)))
      .map(([, row]) => row);
    places = new Map(found.map((row, index) => [keyOf(row), index]));
    return found;
  }
  const heading = (column) =>
    h(
      "th",
      {
        class: column[2],
        scope: "col",
        "aria-sort": sorted === column && (direction > 0 ? "ascending" : "descending"),
      },
      column[0] === "Actions" ? column[0] : h("button", { onclick: () => sortBy(column) }, column[0]),
    );
  function draw() {
    const wanted = filter.value.trim().toLowerCase();
    const found = inOrder(rows.filter((row) => textOf(row).toLowerCase().includes(wanted)));
    page = Math.max(0, Math.min(page, Math.ceil(found.length / PAGE_ROWS) - 1));
    const first = page * PAGE_ROWS;
    const shown = found.slice(first, first + PAGE_ROWS);
    filter.hidden = rows.length < 2 && !filter.value;
    if (!found.length) return patch(body, empty(rows.length ? `Nothing matches “${filter.value}”.` : nothing));
    const cells = (row) => columns.map(([name, cell, kind]) => h("td", { class: kind, "data-label": name }, cell(row)));
    patch(
      body,
      h(
        "div.card",
        {},
        h(
          "table",
          { "aria-label": title },
          h("thead", {}, h("tr", {}, columns.map(heading))),
          h(
            "tbody",
            {},
            shown.map((row) => h("tr", { "data-key": keyOf(row), tabindex: -1 }, cells(row))),
          ),
        ),
      ),
      found.length > PAGE_ROWS &&
        h(
          "div.row",
          {},
          pageButton("Previous", page - 1, !page),
          pageButton("Next", page + 1, first + PAGE_ROWS >= found.length),
          h("span.muted", {}, `${number(first + 1)}–${number(first + shown.length)} of ${number(found.length)}`),
        ),
    );
  }
  const node = h("section.stack", { tabindex: -1 }, h("div.row", {}, h("h2", {}, title), filter), body);
  return [
    node,
    (newRows, ifEmpty) => {
      rows = newRows;
      nothing = ifEmpty;
      draw();
    },
  ];
}
