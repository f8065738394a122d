// The list of services, and the instances of one service. A view returns its nodes and a function that updates them.

import { refreshing } from "./api.js";
import { anchored, badge, h, number, patch, serviceUrl, table } from "./dom.js";
import { drainButton, rulesOf, rulesPanel } from "./rules.js";

const TONES = { SERVING: "good", DRAINING: "warn", UNKNOWN: "muted" };
const duration = (ms) => (ms == null ? "–" : ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`);
const errors = (rate) => (rate?.calls && rate.errors != null ? h(rate.errors ? "span.bad" : "span", {}, `${number((100 * rate.errors) / rate.calls)}%`) : "–");
const sum = (services, key) => services.reduce((total, service) => total + (service.rate?.[key] ?? 0), 0);
const labelsOf = (instance) => Object.entries(instance.labels).map(([name, value]) => `${name}=${value}`);

export const RATE_COLUMNS = [
  ["Calls/s", ({ rate }) => (rate ? number(rate.calls) : "–"), "number", ({ rate }) => rate?.calls],
  ["p50", ({ rate }) => duration(rate?.p50_ms), "number", ({ rate }) => rate?.p50_ms],
  ["p99", ({ rate }) => duration(rate?.p99_ms), "number", ({ rate }) => rate?.p99_ms],
  ["Errors", ({ rate }) => errors(rate), "number", ({ rate }) => rate?.errors / rate?.calls || 0],
];

/** Return the tone and the text that summarize the health of some instances. */
export function healthOf(instances) {
  if (!instances.length) return ["bad", "down: no instances"];
  const up = instances.filter((instance) => instance.health === "SERVING").length;
  const isUnknown = instances.every((instance) => instance.health === "UNKNOWN");
  const tone = isUnknown ? "muted" : up === instances.length ? "good" : up ? "warn" : "bad";
  return [tone, `${number(up)} of ${number(instances.length)} serving`];
}

const tile = (label, value, ...rest) => h("div.card.padded", {}, h("span.muted", {}, label), h("strong", {}, value), ...rest);

/** Return a chart of up to 15 minutes. A point starts with its age in seconds, and missing data leaves a gap. */
function chart(tone, points, valueOf, format) {
  const known = points.filter((point) => valueOf(point) != null), peak = Math.max(0, ...known.map(valueOf));
  const minutes = Math.max(1, Math.ceil((points[0]?.[0] ?? 0) / 60)), label = known.length ? `${minutes} min · peak ${format(peak)}` : "No data";
  const d = known.map((point, index) => `${known[index - 1]?.[0] - point[0] < 9 ? "L" : "M"}${60 - point[0] / minutes} ${40 - (38 * valueOf(point)) / (peak || 1)}h0`).join("");
  return [h(`svg.chart.${tone}`, { viewBox: "0 0 60 42", preserveAspectRatio: "none", "aria-hidden": "true" }, h("path", { d })), h("small.muted", {}, label)];
}

function servingTile(instances, down = 0) {
  const [tone, text] = healthOf(instances);
  return tile("Instances serving", instances.length ? h(`span.${down ? "bad" : tone}`, {}, text.replace(" serving", "")) : down ? h("span.bad", {}, "None") : "–");
}

function hintsOf(instances) {
  const counts = new Map();
  for (const { hint } of instances) if (hint) counts.set(hint, (counts.get(hint) ?? 0) + 1);
  return [...counts].slice(0, 3).map(([hint, count]) => `${number(count)} of ${number(instances.length)} instances: ${hint}`).join("\n");
}

export function servicesView() {
  const tiles = h("div.tiles"), hints = h("p.notice.muted"), warning = h("p.notice.warn");
  const [list, setRows] = table("Services", [
    ["Service", ({ name }) => h("a", { href: serviceUrl(name) }, name)],
    ["Health", ({ instances }) => badge(...healthOf(instances))],
    ["Versions", ({ instances }) => [...new Set(instances.map((one) => one.version))].sort().slice(0, 5).join(", ")],
    ...RATE_COLUMNS,
  ], (service) => service.name);
  return [[h("h1", {}, "Overview"), warning, tiles, list, hints], ({ services, registry, problem, rules }) => {
    const down = services.filter((service) => healthOf(service.instances)[0] === "bad").length;
    patch(warning, Boolean(rules?.problem || rules?.details.some((one) => one.warning)) && ["Some traffic rules do not apply as written. ", h("a", { href: "#/rules" }, "Show the rules")]);
    const instances = services.flatMap((service) => service.instances);
    const rate = services.some((service) => service.rate) && { calls: sum(services, "calls"), errors: sum(services, "errors") };
    patch(tiles, tile("Services", down ? h("span.bad", {}, `${down} of ${services.length} down`) : number(services.length)), servingTile(instances, down),
      tile("Calls per second", rate ? number(rate.calls) : "–"), tile("Errors", errors(rate)));
    setRows(services, problem ? "Waiting for the registry." : `No services are registered. Start one with: rpcfw run app.py --register ${registry}`);
    patch(hints, hintsOf(instances));
  }];
}

export function instancesView(name) {
  let state, service, points = [];
  const rules = rulesPanel(name);
  const tiles = h("div.tiles"), hints = h("p.notice.muted");
  const [instanceList, setInstances] = table("Instances", [
    ["Address", (one) => h("code", {}, one.address)],
    ["Health", (one) => [badge(TONES[one.health] ?? "bad", one.health.toLowerCase().replace("_", " ")), h("small.muted", {}, one.reason.slice(0, 200))]],
    ["Version", (one) => one.version],
    ["Labels", (one) => [labelsOf(one).map((label) => badge("muted", label)), one.rules.map((rule) => badge("warn", rule))]],
    ["Weight", (one) => number(one.weight), "number", (one) => one.weight],
    ...RATE_COLUMNS,
    ["Actions", (one) => drainButton(state, name, one.address), "number"],
  ], (one) => one.address, (one) => [one.address, one.health, one.version, ...labelsOf(one)].join(" "));
  const [methodList, setMethods] = table("Methods", [["Method", (one) => h("code", {}, one.name)], ...RATE_COLUMNS], (one) => one.name);
  const [versionList, setVersions] = table("Versions", [
    ["Version", (one) => one.version || "unknown"], ["Health", (one) => badge(...healthOf(one.instances))], ...RATE_COLUMNS,
    ["Actions", (one) => one.version && rules.canaryButton(one.version), "number"],
  ], (one) => one.version);
  const [errorList, setErrors] = table("Errors", [
    ["Version", ([version]) => version || "unknown"], ["Method", ([, method]) => h("code", {}, method)],
    ["Code", ([, , code, , age]) => badge(age < 5 ? "bad" : "muted", code || "not reported")],
    ["In 15 min", (row) => number(row[3]), "number", (row) => row[3]],
    ["Last seen", ([, , , , age]) => (age < 2 ? "now" : age < 120 ? `${age} s ago` : `${Math.round(age / 60)} min ago`), "number", (row) => -row[4]],
  ], (row) => row.slice(0, 3).join(" "));
  const charts = [["accent", (point) => point[1], number], ["accent", (point) => point[3], duration], ["accent", (point) => point[4], duration],
    ["bad", (point) => (100 * point[2]) / (point[1] || 1), (percent) => `${number(percent)}%`]];
  const drawTiles = () => patch(tiles, servingTile(service.instances, !service.instances.length),
    charts.map(([tone, ...rest], index) => tile(RATE_COLUMNS[index][0], RATE_COLUMNS[index][1](service), chart(tone, points, ...rest))));
  const loadTimeline = refreshing("timeline", anchored((timeline) => {
    points = timeline.points;
    drawTiles();
    setErrors(timeline.errors.sort((a, b) => b[3] - a[3]), points.length ? "No errors were reported in the last 15 minutes." : "No statistics are available.");
  }));
  return [[tiles, hints, rules.list, errorList, versionList, instanceList, methodList, rules.form], anchored((latest) => {
    state = latest;
    service = state.services.find((one) => one.name === name) ?? { instances: [], methods: [] };
    const own = rulesOf(state).filter((rule) => rule.target === name && rule.value !== "false");
    const badgesOf = ({ address }) => own.filter((rule) => rule.key === address).map(({ kind, value }) => `rule: ${kind} ${value === "true" ? "" : value}`);
    rules.update(state);
    drawTiles();
    loadTimeline({ service: name });
    versionList.hidden = !service.instances.some((one) => one.version);
    setVersions([...Map.groupBy(service.instances, (one) => one.version)].sort().map(([version, instances]) => ({ version, instances, rate: service.versions[version] })), "");
    patch(hints, hintsOf(service.instances));
    setInstances(service.instances.map((one) => ({ ...one, rules: badgesOf(one) })), "The registry lists no instance of this service.");
    setMethods(service.methods, service.rate ? "No calls in the last few seconds." : "No statistics are available.");
  })];
}
