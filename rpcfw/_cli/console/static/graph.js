// The call graph. Callers are placed to the left of the services that they call.

import { h, number, patch, serviceUrl, table } from "./dom.js";
import { canaryBadge, canaryText, errorTone, healthOf } from "./health.js";
import { RATE_COLUMNS } from "./services.js";

const WIDTH = 210;
const HEIGHT = 88;
const COLUMN = 330;
const ROW = 126;
const LINE = 18;
const MARGIN = 44;
const MAX_EDGES = 60;
const nameOf = (name) => name || "Unidentified callers";

/** Return the position of each node. Edges that close a cycle are ignored, and each column follows its callers. */
function layout(calls) {
  const depths = new Map();
  const places = new Map();
  const columns = [];
  const callersOf = (name) => calls.filter((call) => call.callee === name).map((call) => call.caller);
  function depthOf(name) {
    if (!depths.has(name)) {
      depths.set(name, -1);
      depths.set(name, 1 + Math.max(-1, ...callersOf(name).map(depthOf)));
      (columns[depths.get(name)] ??= []).push(name);
    }
    return depths.get(name);
  }
  calls.forEach((call) => depthOf(call.callee));
  const rows = Math.max(...columns.map((column) => column.length));
  const pull = (name) =>
    callersOf(name).reduce((sum, caller, _, all) => sum + (places.get(caller)?.y ?? 0) / all.length, 0);
  columns.forEach((column, depth) =>
    column
      .sort((a, b) => pull(a) - pull(b))
      .forEach((name, row) =>
        places.set(name, { x: MARGIN + depth * COLUMN, y: MARGIN + (row + (rows - column.length) / 2) * ROW }),
      ),
  );
  return [places, (columns.length - 1) * COLUMN + WIDTH + 2 * MARGIN, (rows - 1) * ROW + HEIGHT + 2 * MARGIN];
}

function edge({ caller, callee, rate }, places) {
  const from = places.get(caller);
  const to = places.get(callee);
  const [x1, y1, x2, y2] = [from.x + WIDTH, from.y + HEIGHT / 2, to.x - 2, to.y + HEIGHT / 2];
  const isDirect = to.x - from.x === COLUMN;
  const lane = to.x > from.x ? from.y - 19 : from.y + HEIGHT + 19;
  const [turn, back] = to.x > from.x ? [x1 + 100, x2 - 100] : [x1, x2 - 6]; // other edges pass between the rows
  const curve = isDirect
    ? `C${x1 + 60} ${y1} ${x2 - 60} ${y2} ${x2} ${y2}`
    : `C${x1 + 36} ${y1} ${x1 + 36} ${lane} ${turn} ${lane}H${back}C${x2 - 40} ${lane} ${x2 - 40} ${y2} ${x2} ${y2}`;
  return h(
    `g.edge.${errorTone(rate) ?? "muted"}`,
    {},
    h("path", { d: `M${x1} ${y1}${curve}m-7 -5l7 5l-7 5` }),
    h("text.detail", { x: (x1 + x2) / 2, y: (isDirect ? (y1 + y2) / 2 : lane) + 4 }, `${number(rate.calls)}/s`),
  );
}

/** Return the tone of a node, and the lines below its name. */
function detailsOf(name, service) {
  if (!name) return ["muted", ["not reporting"]];
  if (!service) return ["muted", [name.includes(" + ") ? "one process" : "not listed"]];
  const { tone, count, problems } = healthOf(service);
  const shown = problems.length > 2 ? [problems[0], `${problems.length - 1} more problems`] : problems;
  return [tone, [count, shown.join(" · "), canaryText(service)].filter(Boolean)];
}

function node(name, { x, y }, services) {
  const service = services.find((one) => one.name === name);
  const label = nameOf(name);
  const [tone, lines] = detailsOf(name, service);
  const top = (HEIGHT - LINE * lines.length) / 2 + 4;
  return h(
    `g.${tone}`,
    { transform: `translate(${x} ${y})` },
    h("title", {}, label),
    h("rect", { width: WIDTH, height: HEIGHT, rx: 10 }),
    h("text", { x: WIDTH / 2, y: top }, label.length > 22 ? `…${label.slice(-21)}` : label),
    lines.map((line, index) => h("text.detail", { x: WIDTH / 2, y: top + LINE * (index + 1) }, line)),
  );
}

export function graphView() {
  let byName;
  const picture = h("div.card", { tabindex: 0 });
  const note = h("p.muted");
  const [list, setRows] = table(
    "Calls",
    [
      ["Caller", (call) => nameOf(call.caller)],
      [
        "Service",
        (call) => [h("a", { href: serviceUrl(call.callee) }, call.callee), canaryBadge(byName.get(call.callee))],
      ],
      ...RATE_COLUMNS,
    ],
    (call) => `${nameOf(call.caller)} ${call.callee}`,
  );
  return [
    [h("h1", {}, "Call graph"), note, picture, list],
    ({ calls, services }) => {
      byName = new Map(services.map((one) => [one.name, one]));
      const busiest = new Set(calls.toSorted((a, b) => b.rate.calls - a.rate.calls).slice(0, MAX_EDGES));
      const drawn = calls.filter((call) => busiest.has(call));
      patch(
        note,
        "A caller is identified if it is a registered server whose clients have observers=[Statistics()].",
        calls.length > MAX_EDGES && ` The picture shows the ${MAX_EDGES} busiest connections.`,
      );
      setRows(
        calls,
        "No calls were reported in the last few seconds. Servers report calls if their statistics are on.",
      );
      if ((picture.hidden = !drawn.length)) return;
      const [places, width, height] = layout(drawn);
      patch(
        picture,
        h(
          "svg.graph",
          { width, height, role: "img", "aria-label": "The calls in the table below" },
          drawn.map((call) => edge(call, places)),
          [...places].map(([name, place]) => node(name, place, services)),
        ),
      );
    },
  ];
}
