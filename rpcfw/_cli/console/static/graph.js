// The call graph. Callers are placed to the left of the services that they call.

import { h, number, patch, serviceUrl, table } from "./dom.js";
import { RATE_COLUMNS, healthOf } from "./services.js";

const WIDTH = 190, HEIGHT = 54, COLUMN = 310, ROW = 92, MARGIN = 44, MAX_EDGES = 60;
const nameOf = (name) => name || "Unidentified callers";

/** Return the position of each node. Edges that close a cycle are ignored, and each column follows its callers. */
function layout(calls) {
  const depths = new Map(), places = new Map(), columns = [];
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
  const pull = (name) => callersOf(name).reduce((sum, caller, _, all) => sum + (places.get(caller)?.y ?? 0) / all.length, 0);
  columns.forEach((column, depth) => column.sort((a, b) => pull(a) - pull(b)).forEach((name, row) =>
    places.set(name, { x: MARGIN + depth * COLUMN, y: MARGIN + (row + (rows - column.length) / 2) * ROW })));
  return [places, (columns.length - 1) * COLUMN + WIDTH + 2 * MARGIN, (rows - 1) * ROW + HEIGHT + 2 * MARGIN];
}

function edge({ caller, callee, rate }, places) {
  const from = places.get(caller), to = places.get(callee);
  const [x1, y1, x2, y2] = [from.x + WIDTH, from.y + HEIGHT / 2, to.x - 2, to.y + HEIGHT / 2];
  const isDirect = to.x - from.x === COLUMN, lane = to.x > from.x ? from.y - 19 : from.y + HEIGHT + 19;
  const [turn, back] = to.x > from.x ? [x1 + 100, x2 - 100] : [x1, x2 - 6]; // other edges pass between the rows
  const curve = isDirect ? `C${x1 + 60} ${y1} ${x2 - 60} ${y2} ${x2} ${y2}`
    : `C${x1 + 36} ${y1} ${x1 + 36} ${lane} ${turn} ${lane}H${back}C${x2 - 40} ${lane} ${x2 - 40} ${y2} ${x2} ${y2}`;
  return h(`g.edge.${rate.errors > rate.calls / 100 ? "bad" : "muted"}`, {},
    h("path", { d: `M${x1} ${y1}${curve}m-7 -5l7 5l-7 5` }),
    h("text.detail", { x: (x1 + x2) / 2, y: (isDirect ? (y1 + y2) / 2 : lane) + 4 }, `${number(rate.calls)}/s`));
}

function node(name, { x, y }, services) {
  const service = services.find((one) => one.name === name), label = nameOf(name);
  const [tone, detail] = service ? healthOf(service.instances) : ["muted", !name ? "not reporting" : name.includes(" + ") ? "one process" : "not listed"];
  return h(`g.${tone}`, { transform: `translate(${x} ${y})` }, h("title", {}, label), h("rect", { width: WIDTH, height: HEIGHT, rx: 10 }),
    h("text", { x: WIDTH / 2, y: 23 }, label.length > 22 ? `…${label.slice(-21)}` : label), h("text.detail", { x: WIDTH / 2, y: 41 }, detail));
}

export function graphView() {
  const picture = h("div.card", { tabindex: 0 }), note = h("p.muted");
  const [list, setRows] = table("Calls", [
    ["Caller", (call) => nameOf(call.caller)],
    ["Service", (call) => h("a", { href: serviceUrl(call.callee) }, call.callee)],
    ...RATE_COLUMNS,
  ], (call) => `${nameOf(call.caller)} ${call.callee}`);
  return [[h("h1", {}, "Call graph"), note, picture, list], ({ calls, services }) => {
    const busiest = new Set(calls.toSorted((a, b) => b.rate.calls - a.rate.calls).slice(0, MAX_EDGES));
    const drawn = calls.filter((call) => busiest.has(call));
    patch(note, "A caller is identified if it is a registered server whose clients have observers=[Statistics()].",
      calls.length > MAX_EDGES && ` The picture shows the ${MAX_EDGES} busiest connections.`);
    setRows(calls, "No calls were reported in the last few seconds. Servers report calls if their statistics are on.");
    if ((picture.hidden = !drawn.length)) return;
    const [places, width, height] = layout(drawn);
    patch(picture, h("svg.graph", { width, height, role: "img", "aria-label": "The calls in the table below" },
      drawn.map((call) => edge(call, places)), [...places].map(([name, place]) => node(name, place, services))));
  }];
}
