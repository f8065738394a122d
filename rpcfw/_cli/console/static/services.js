// The list of services, and the page of one service. A view returns its nodes and a function that updates them.

import { refreshing } from "./api.js";
import { chartsPanel } from "./charts.js";
import { anchored, badge, duration, h, number, patch, percent, serviceUrl, table } from "./dom.js";
import { current, drainButton, isRuleOf, rollBackButton } from "./edits.js";
import {
  canaryBadge,
  errorShare,
  healthBadge,
  healthOf,
  statusBadge,
  statusText,
  totalRate,
  versionBadge,
} from "./health.js";
import { rulesPanel } from "./rules.js";

const MAX_VERSIONS = 5;
const MAX_HINTS = 3;
const NO_STATISTICS = "No statistics are available.";
const NO_SERVICE = { instances: [], gone: [], methods: [], versions: {} };

const labelsOf = (instance) => Object.entries(instance.labels).map(([name, value]) => `${name}=${value}`);
const versionsOf = (instances) => [...new Set(instances.map((one) => one.version))].sort();
const serviceLink = (name) => h("a", { href: serviceUrl(name) }, name);
const versionLabel = (service, version) => [version || "unknown", " ", versionBadge(service, version)];

function errors(rate) {
  if (!rate?.calls || rate.errors == null) return "–";
  return h(rate.errors ? "span.bad" : "span", {}, percent(errorShare(rate)));
}

export const RATE_COLUMNS = [
  ["Calls/s", ({ rate }) => (rate ? number(rate.calls) : "–"), "number", ({ rate }) => rate?.calls],
  ["p50", ({ rate }) => duration(rate?.p50_ms), "number", ({ rate }) => rate?.p50_ms],
  ["p99", ({ rate }) => duration(rate?.p99_ms), "number", ({ rate }) => rate?.p99_ms],
  ["Errors", ({ rate }) => errors(rate), "number", ({ rate }) => errorShare(rate)],
];

/** Return the first items of a list, followed by the number of the others. */
function atMost(limit, items) {
  return items.length > limit ? [...items.slice(0, limit), `and ${number(items.length - limit)} more`] : items;
}

function hintsOf(state, instances) {
  const groups = Map.groupBy(instances, (one) => one.hint);
  groups.delete("");
  const line = ([hint, group]) => `${number(group.length)} of ${number(instances.length)} instances: ${hint}`;
  const lines = atMost(MAX_HINTS, [...groups].map(line));
  if (state.poll_s >= 3) {
    lines.push(`In a fleet of this size, each instance is polled about every ${Math.round(state.poll_s)} s.`);
  }
  return lines.join("\n");
}

function tile(label, value, tone, detail) {
  return h(
    "div.card.padded",
    {},
    h("span.muted", {}, label),
    h("strong", { class: tone }, value),
    h("small.muted", {}, detail),
  );
}

function overviewTiles(services) {
  const healths = services.map(healthOf);
  const tone = ["bad", "warn"].find((wanted) => healths.some((one) => one.tone === wanted));
  const down = healths.filter((one) => one.isDown).length;
  const degraded = healths.filter((one) => ["bad", "warn"].includes(one.tone)).length;
  let summary = number(services.length);
  if (down) summary = `${number(down)} of ${summary} down`;
  else if (degraded) summary = `${number(degraded)} of ${summary} degraded`;

  const instances = services.flatMap((service) => service.instances);
  const fleet = healthOf({ instances, gone: services.flatMap((service) => service.gone) });
  const serving = instances.length ? fleet.count.replace(" serving", "") : "None";
  const hasRates = services.some((service) => service.rate);
  const rate = totalRate(services);
  return [
    tile("Services", summary, tone),
    tile("Instances serving", serving, services.length > 0 && (tone ?? fleet.tone), fleet.problems.join(" · ")),
    tile("Calls per second", hasRates ? number(rate.calls) : "–"),
    tile("Errors", errors(rate)),
  ];
}

function versionsCell(service) {
  const versions = versionsOf(service.instances).filter((version) => version || versionBadge(service, version));
  const labels = versions.map((version) => versionLabel(service, version));
  return atMost(MAX_VERSIONS, labels).map((label) => h("div", {}, label));
}

export function servicesView() {
  const tiles = h("div.tiles");
  const hints = h("p.notice.muted");
  const rulesLink = h("a", { href: "#/rules" }, "Show the rules");
  const warning = h("p.notice.warn", {}, "Some traffic rules do not apply as written. ", rulesLink);
  const columns = [
    ["Service", ({ name }) => serviceLink(name)],
    ["Health", healthBadge],
    ["Versions", versionsCell],
    ...RATE_COLUMNS,
  ];
  const [list, setRows] = table("Services", columns, (service) => service.name);

  function update(state) {
    const { services, registry, problem, rules } = state;
    const instances = services.flatMap((service) => service.instances);
    const advice = `No services are registered. Start one with: rpcfw run app.py --register ${registry}`;
    warning.hidden = !(rules?.problem || rules?.details.some((one) => one.warning));
    patch(tiles, overviewTiles(services));
    setRows(services, problem ? "Waiting for the registry." : advice);
    patch(hints, hintsOf(state, instances));
  }
  return [[h("h1", {}, "Overview"), warning, tiles, list, hints], update];
}

// The tables of a service's page. `page` has the service's name, the latest state, and the service in that state.

function instancesTable(page) {
  const weightRule = (one) => current(page.state, { target: page.name, kind: "weight", key: one.address });
  const weightOf = (one) => Number(weightRule(one)?.value ?? one.weight);
  function weightCell(one) {
    return [number(weightOf(one)), weightRule(one) && h("small.warn", {}, `registered: ${number(one.weight)}`)];
  }
  const columns = [
    ["Address", (one) => h("code", {}, one.address), null, (one) => one.address],
    ["Health", (one) => [statusBadge(one), h("small.muted", {}, one.reason.slice(0, 200))], null, statusText],
    ["Version", (one) => [one.version, one.isCanary && [" ", canaryBadge(page.service)]], null, (one) => one.version],
    ["Labels", (one) => labelsOf(one).map((label) => badge("muted", label)), null, (one) => labelsOf(one).join()],
    ["Weight", weightCell, "number", weightOf],
    ...RATE_COLUMNS,
    ["Actions", (one) => drainButton(page.state, page.name, one), "number"],
  ];
  const textOf = (one) =>
    [one.address, statusText(one), one.version, one.isCanary ? "canary" : "", ...labelsOf(one)].join(" ");
  return table("Instances", columns, (one) => one.address, textOf);
}

function versionsTable(page, canaryButton) {
  const columns = [
    ["Version", (one) => versionLabel(page.service, one.version)],
    ["Health", healthBadge],
    ...RATE_COLUMNS,
    ["Actions", (one) => one.version && canaryButton(one.version), "number"],
  ];
  return table("Versions", columns, (one) => one.version);
}

function versionRows({ instances, gone, versions }) {
  return versionsOf(instances).map((version) => ({
    version,
    instances: instances.filter((one) => one.version === version),
    gone: gone.filter((one) => one.version === version),
    rate: Object.hasOwn(versions, version) ? versions[version] : null,
  }));
}

function ago(seconds) {
  if (seconds < 3) return "now";
  return seconds < 120 ? `${seconds} s ago` : `${Math.round(seconds / 60)} min ago`;
}

function errorsTable(page) {
  function traceCell({ trace }) {
    if (!trace) return "–";
    const href = page.state.trace_url.replaceAll("{trace_id}", trace);
    if (!href) return h("code", { title: "For a link, start the console with --trace-url URL." }, trace);
    return h("a", { href, target: "_blank", rel: "noreferrer" }, "Open trace");
  }
  const columns = [
    ["Version", (one) => versionLabel(page.service, one.version)],
    ["Method", (one) => h("code", {}, one.method)],
    ["Code", (one) => badge(one.age < page.state.poll_s + 4 ? "bad" : "muted", one.code || "not reported")],
    ["Exception", (one) => h("code", {}, one.exception || "–")],
    ["Trace", traceCell],
    ["In 15 min", (one) => number(one.count), "number", (one) => one.count],
    ["Last seen", (one) => ago(one.age), "number", (one) => -one.age],
  ];
  return table("Errors", columns, (one) => [one.version, one.method, one.code, one.exception].join(" "));
}

function errorRow([version, method, code, count, age, exception, trace]) {
  return { version, method, code, count, age, exception, trace };
}

function callersTable(page) {
  function link(name) {
    const service = page.state.services.find((one) => one.name === name);
    return h("div", {}, serviceLink(name), canaryBadge(service));
  }
  const callerCell = ({ caller }) => (caller ? caller.split(" + ").map(link) : "Unidentified callers");
  return table("Callers", [["Caller", callerCell], ...RATE_COLUMNS], (one) => one.caller || "Unidentified callers");
}

export function instancesView(name) {
  const page = { name };
  const health = h("div.row.health", { tabindex: -1 });
  const hints = h("p.notice.muted");
  const rules = rulesPanel(name);
  const [charts, setCharts] = chartsPanel();
  const [errorList, setErrors] = errorsTable(page);
  const [versionList, setVersions] = versionsTable(page, rules.canaryButton);
  const [instanceList, setInstances] = instancesTable(page);
  const [callerList, setCallers] = callersTable(page);
  const methodColumns = [["Method", (one) => h("code", {}, one.name)], ...RATE_COLUMNS];
  const [methodList, setMethods] = table("Methods", methodColumns, (one) => one.name);

  function showTimeline({ points, errors, changes }) {
    const ownChanges = changes.filter((change) => isRuleOf(page.state, name, change));
    setCharts(page.service, points, ownChanges);
    const rows = errors.map(errorRow).sort((a, b) => b.count - a.count);
    setErrors(rows, points.length ? "No errors were reported in the last 15 minutes." : NO_STATISTICS);
  }
  const loadTimeline = refreshing("timeline", anchored(showTimeline));

  function update(state) {
    const service = state.services.find((one) => one.name === name) ?? NO_SERVICE;
    const canaryRule = current(state, { target: name, kind: "canary" });
    const calls = state.calls.filter((call) => call.callee === name);
    const noCalls = service.rate ? "No calls in the last few seconds." : NO_STATISTICS;
    Object.assign(page, { state, service });
    patch(health, h("span", {}, healthBadge(service)), canaryBadge(service), rollBackButton(state, canaryRule));
    patch(hints, hintsOf(state, service.instances));
    rules.update(state);
    loadTimeline({ service: name });
    versionList.hidden = !service.instances.some((one) => one.version);
    setVersions(versionRows(service), "");
    setInstances([...service.instances, ...service.gone], "The registry lists no instance of this service.");
    setCallers(calls, noCalls);
    setMethods(service.methods, noCalls);
  }
  const lists = [errorList, rules.list, versionList, instanceList, callerList, methodList];
  return [[health, charts, hints, ...lists, rules.form], anchored(update)];
}
