// The list of services, and the instances of one service. A view returns its nodes and a function that updates them.

import { badge, h, number, patch, serviceUrl, table } from "./dom.js";

const TONES = { SERVING: "good", DRAINING: "warn", UNKNOWN: "muted" };
const duration = (ms) => (ms == null ? "–" : ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`);
const errors = (rate) => (rate?.calls && rate.errors != null ? h(rate.errors ? "span.bad" : "span", {}, `${number((100 * rate.errors) / rate.calls)}%`) : "–");
const sum = (services, key) => services.reduce((total, service) => total + (service.rate?.[key] ?? 0), 0);
const labelsOf = (instance) => Object.entries(instance.labels).map(([name, value]) => `${name}=${value}`);

export const RATE_COLUMNS = [
  ["Calls/s", ({ rate }) => (rate ? number(rate.calls) : "–"), "number"],
  ["p50", ({ rate }) => duration(rate?.p50_ms), "number"],
  ["p99", ({ rate }) => duration(rate?.p99_ms), "number"],
  ["Errors", ({ rate }) => errors(rate), "number"],
];

/** Return the tone and the text that summarize the health of some instances. */
export function healthOf(instances) {
  const up = instances.filter((instance) => instance.health === "SERVING").length;
  const isUnknown = instances.every((instance) => instance.health === "UNKNOWN");
  const tone = isUnknown ? "muted" : up === instances.length ? "good" : up ? "warn" : "bad";
  return [tone, `${number(up)} of ${number(instances.length)} serving`];
}

const tile = (label, value) => h("div.card.padded", {}, h("span.muted", {}, label), h("strong", {}, value));

function servingTile(instances) {
  const [tone, text] = healthOf(instances);
  return tile("Instances serving", instances.length ? h(`span.${tone}`, {}, text.replace(" serving", "")) : "–");
}

function hintsOf(instances) {
  const counts = new Map();
  for (const { hint } of instances) if (hint) counts.set(hint, (counts.get(hint) ?? 0) + 1);
  return [...counts].slice(0, 3).map(([hint, count]) => `${number(count)} of ${number(instances.length)} instances: ${hint}`).join("\n");
}

export function servicesView() {
  const tiles = h("div.tiles"), hints = h("p.notice.muted");
  const [list, setRows] = table("Services", [
    ["Service", ({ name }) => h("a", { href: serviceUrl(name) }, name)],
    ["Health", ({ instances }) => badge(...healthOf(instances))],
    ["Versions", ({ instances }) => [...new Set(instances.map((one) => one.version))].sort().slice(0, 5).join(", ")],
    ...RATE_COLUMNS,
  ], (service) => service.name);
  return [[h("h1", {}, "Overview"), tiles, list, hints], ({ services, registry, problem }) => {
    const instances = services.flatMap((service) => service.instances);
    const rate = services.some((service) => service.rate) && { calls: sum(services, "calls"), errors: sum(services, "errors") };
    patch(tiles, tile("Services", number(services.length)), servingTile(instances),
      tile("Calls per second", rate ? number(rate.calls) : "–"), tile("Errors", errors(rate)));
    setRows(services, problem ? "Waiting for the registry." : `No services are registered. Start one with: rpcfw run app.py --register ${registry}`);
    patch(hints, hintsOf(instances));
  }];
}

export function instancesView(name) {
  const tiles = h("div.tiles"), hints = h("p.notice.muted");
  const [instanceList, setInstances] = table("Instances", [
    ["Address", (one) => h("code", {}, one.address)],
    ["Health", (one) => [badge(TONES[one.health] ?? "bad", one.health.toLowerCase().replace("_", " ")), h("small.muted", {}, one.reason.slice(0, 200))]],
    ["Version", (one) => one.version],
    ["Labels", (one) => [labelsOf(one).map((label) => badge("muted", label)), one.rules.map((rule) => badge("warn", rule))]],
    ["Weight", (one) => number(one.weight), "number"],
    ...RATE_COLUMNS,
  ], (one) => one.address, (one) => [one.address, one.health, one.version, ...labelsOf(one)].join(" "));
  const [methodList, setMethods] = table("Methods", [["Method", (one) => h("code", {}, one.name)], ...RATE_COLUMNS], (one) => one.name);
  return [[tiles, hints, instanceList, methodList], (state) => {
    const service = state.services.find((one) => one.name === name) ?? { instances: [], methods: [] };
    const rules = (state.rules?.listed ?? []).filter((rule) => rule.target === name && rule.value !== "false");
    const rulesOf = ({ address }) => rules.filter((rule) => rule.key === address).map(({ kind, value }) => `rule: ${kind} ${value === "true" ? "" : value}`);
    patch(tiles, servingTile(service.instances), RATE_COLUMNS.map(([title, cell]) => tile(title, cell(service))));
    patch(hints, hintsOf(service.instances));
    setInstances(service.instances.map((one) => ({ ...one, rules: rulesOf(one) })), "The registry lists no instance of this service.");
    setMethods(service.methods, service.rate ? "No calls in the last few seconds." : "No statistics are available.");
  }];
}
