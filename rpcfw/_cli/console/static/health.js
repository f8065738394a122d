// Decides how healthy instances and services are, and marks canaries. All views use this, so that they agree.

import { badge, h, number, percent } from "./dom.js";
import { current } from "./edits.js";

const WARN_ERRORS = 0.01;
const BAD_ERRORS = 0.1;
const TONES = {
  serving: "good",
  draining: "warn",
  drained: "warn",
  "rolled back": "warn",
  gone: "warn",
  unknown: "muted",
};

/** Add the effects of the rules to a new state: `canary`, `failsCalls` and `failingShare` to each service, and
 * `isCanary` and `status` to each instance. */
export function applyRoles(state) {
  const roles = new Map(state.roles.map((one) => [one.service, one]));
  for (const service of state.services) {
    const own = roles.get(service.name);
    const drained = new Set(own?.drained);
    const canaries = new Set(own?.canary);
    const rule = own && current(state, { target: service.name, kind: "canary" });
    service.canary = rule && JSON.parse(rule.value);
    service.failsCalls = own?.fails_calls;
    service.failingShare = own?.failing_share;
    for (const one of service.instances) {
      one.isCanary = canaries.has(one.address);
      one.status = one.health.toLowerCase().replace("_", " ");
      if (one.status !== "serving") continue;
      if (drained.has(one.address)) one.status = "drained";
      else if (one.isCanary && !service.canary.percent) one.status = "rolled back";
    }
    for (const one of service.gone) {
      one.isCanary = one.version === service.canary?.version;
      one.status = "gone";
    }
  }
}

/** Add `callerRate` to each service of a new state. Unlike `rate`, it includes calls that never reach a server. */
export function applyCallers(state) {
  const identified = state.calls.filter((call) => call.caller);
  const byCallee = Map.groupBy(identified, (call) => call.callee);
  for (const service of state.services) service.callerRate = totalRate(byCallee.get(service.name) ?? []);
}

/** Add up the calls and the errors of items that may have a `rate`. */
export function totalRate(items) {
  const sum = (key) => items.reduce((total, item) => total + (item.rate?.[key] ?? 0), 0);
  return { calls: sum("calls"), errors: sum("errors") };
}

export const errorShare = (rate) => rate?.errors / rate?.calls || 0;

/** Return the tone for the share of errors in a rate, or null if the share is too small to affect health. */
export function errorTone(rate) {
  if (errorShare(rate) >= BAD_ERRORS) return "bad";
  return errorShare(rate) >= WARN_ERRORS ? "warn" : null;
}

/** Summarize a service or a version. It is only "good" if all instances serve, none is gone, errors are rare, and no
 * rule fails calls. Such calls reach no server, so the statistics may lack them. */
export function healthOf({ instances, gone, rate: serverRate, callerRate, failsCalls, failingShare }) {
  const rate = errorShare(callerRate) > errorShare(serverRate) ? callerRate : serverRate;
  const groups = Map.groupBy([...instances, ...gone], (one) => one.status);
  const serving = groups.get("serving")?.length ?? 0;
  const isUnknown = groups.size === 1 && groups.has("unknown");
  groups.delete("serving");
  const problems = [...groups].map(([status, group]) => `${number(group.length)} ${status}`);
  if (failsCalls) problems.unshift("rules fail calls");
  if (errorTone(rate)) problems.unshift(`${percent(errorShare(rate))} errors`);

  let tone = problems.length ? "warn" : "good";
  if (isUnknown) tone = "muted";
  else if (!serving || errorTone(rate) === "bad" || failingShare >= BAD_ERRORS) tone = "bad";
  const count = instances.length ? `${number(serving)} of ${number(instances.length)} serving` : "down: no instances";
  const isDown = !isUnknown && !instances.some((one) => one.health === "SERVING");
  return { tone, count, problems, isDown };
}

export function healthBadge(group) {
  const { tone, count, problems } = healthOf(group);
  const parts = problems.map((problem) => [" · ", h("span.unbroken", {}, problem)]);
  return badge(tone, [count, parts]);
}

export const statusText = ({ status, rate }) => (errorTone(rate) ? `${status} · errors` : status);

export function statusBadge(instance) {
  const tone = TONES[instance.status] ?? "bad";
  return badge(tone === "bad" ? tone : (errorTone(instance.rate) ?? tone), statusText(instance));
}

export function canaryText(service) {
  if (!service?.canary) return "";
  return service.canary.percent ? `canary ${service.canary.percent}%` : "canary, rolled back";
}

export const canaryBadge = (service) => service?.canary && badge("canary", canaryText(service));

/** Return the canary's badge if it has this version. A canary that is selected by label may be part of a version. */
export function versionBadge(service, version) {
  if (!service.canary) return null;
  const instances = service.instances.filter((one) => one.version === version);
  const selected = instances.filter((one) => one.isCanary).length;
  if (selected && selected < instances.length) return badge("canary", `includes ${canaryText(service)}`);
  return selected || service.canary.version === version ? canaryBadge(service) : null;
}
