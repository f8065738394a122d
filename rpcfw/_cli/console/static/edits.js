// The buttons that change traffic rules. Every edit names the value that it replaces, and a dangerous one asks first.

import { lockReason, refreshing, request } from "./api.js";
import { h, patch } from "./dom.js";

const DEFAULT_WEIGHT = 100;
export const NO_SOURCE = "To see and edit traffic rules, start the console with --rules SOURCE.";

export function rulesOf({ rules }) {
  if (!rules) return [];
  rules.all ??= rules.listed.map((rule, index) => ({ ...rule, ...rules.details[index] }));
  return rules.all;
}

export const nameOf = ({ target, kind, key }) => `${target} ${kind} ${key ?? ""}`.trim();
export const current = (state, rule) => rulesOf(state).find((one) => nameOf(one) === nameOf(rule));

/** Return whether a rule applies to a service or to one of its methods, in any spelling. */
export function isRuleOf(state, service, { target }) {
  if (target === service) return true;
  if (state.services.some((one) => one.name === target)) return false;
  const withoutMethod = target.replace(/^\/|[./]\w+$/g, "");
  return withoutMethod === service || target.startsWith(`${service.replaceAll(".", "_")}_`);
}

export function linesOf(value) {
  if (Array.isArray(value)) return value;
  return value instanceof Object ? Object.entries(value).map((pair) => pair.join("=")) : [value];
}

export function describe(value) {
  if (!(value instanceof Object)) return `${value ?? "not set"}`;
  const describePart = ([name, part]) => (name === "percent" ? `${part}%` : `${name} ${linesOf(part).join(", ")}`);
  return Object.entries(value).map(describePart).join(" · ");
}

/** Send an edit or an undo. Return its warning, and the ticket with which to ask for its later outcome. */
async function send(method, body) {
  const ticket = crypto.getRandomValues(new Uint32Array(2)).join();
  return { ticket, warning: await request(method, { ...body, ticket, author: localStorage.author }) };
}

export const edit = ({ target, kind, key }, value, old) =>
  send("edit", { target, kind, key, value, expected: old?.value ?? "null" });

/** Return a line for the outcome of an edit. Each `update` removes the warnings that no longer apply, and empties the
 * line if the rule has changed again. */
export function outcomeLine(node, tag) {
  let latest;
  function show(tone, text) {
    latest = null;
    patch(node, text && h(`${tag}.${tone}`, {}, text));
  }
  function showDone(done, { ticket, warning }) {
    if (warning) show("warn", `${done}, but ${warning}`);
    else show("good", done);
    latest = { done, ticket };
  }
  const load = refreshing("outcome", (warning, { ticket }) => {
    if (ticket !== latest?.ticket) return;
    if (warning === null) show();
    else showDone(latest.done, { ticket, warning });
  });
  return { show, showDone, clear: () => show(), update: () => latest && load({ ticket: latest.ticket }) };
}

export const outcome = outcomeLine(document.querySelector("#outcome"), "strong");

const dangersOf = ({ target, kind, key }, value, is_from_form = false) =>
  request("dangers", { target, kind, key, value, is_from_form });
export const isRepeatedClick = (event) => event.detail > 1;

/** Return a button that requires the admin token, and shows the error if `run` fails. */
export function action(state, label, run, selector = "button") {
  const title = state.rules ? lockReason(state) : NO_SOURCE;
  async function onclick(event) {
    if (isRepeatedClick(event)) return; // the second click of a double click could revert the first
    try {
      await run();
    } catch (error) {
      outcome.show("bad", `${label} failed: ${error.message}`);
    }
  }
  return h(selector, { disabled: Boolean(title), title, onclick }, label);
}

async function report(done, saving) {
  outcome.show("muted", "Saving…");
  outcome.showDone(done, await saving);
}

/** Ask whether to go ahead. Cancel has the focus, so that pressing Enter twice changes nothing. */
function confirmed(verb, what, dangers) {
  const dialog = document.querySelector("#confirm");
  const title = h("h2", { id: "confirm-title" }, `${verb} ${what}?`);
  const cancel = h("button", { autofocus: true, onclick: () => dialog.close() }, "Cancel");
  // The dialog can open under the pointer, between the two clicks of a double click.
  const onclick = (event) => isRepeatedClick(event) || dialog.close("yes");
  const proceed = h("button.bad", { onclick }, dangers.length ? `${verb} anyway` : verb);
  const notice = h("p.notice.bad", {}, dangers.join("\n"));
  dialog.replaceChildren(h("div.stack", {}, title, notice, h("div.row", {}, cancel, proceed)));
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.onclose = () => {
      // The event of the previous question can arrive after this one has opened.
      if (!dialog.open) resolve(dialog.returnValue === "yes");
    };
  });
}

/** Return whether to save a rule. Ask first if it would leave calls without an instance. */
export async function maySave(verb, rule, value) {
  const dangers = await dangersOf(rule, value, true);
  return !dangers.length || confirmed(verb, `the ${rule.kind} rule of ${rule.target}`, dangers);
}

/** Return the button that drains an instance, or restores it if it is disabled or has a weight rule of 0. */
export function drainButton(state, target, { address: key, weight }) {
  const disabled = { target, kind: "disabled", key };
  function button(verb, done, changes) {
    return action(state, verb, async () => {
      for (const [rule, value] of changes) {
        const dangers = await dangersOf(rule, value);
        if (dangers.length && !(await confirmed(verb, key, dangers))) return;
        await report(`${done} ${key}`, edit(rule, value, current(state, rule)));
      }
    });
  }
  function restoring(rule, drained, restored) {
    const old = current(state, rule);
    if (old?.value !== drained) return [];
    // A rule from an earlier source is overridden, because edits only go to the last one.
    const isOnlyInLastSource = old.sources[0] === state.rules.source;
    return [[rule, isOnlyInLastSource ? null : restored]];
  }
  const changes = [
    ...restoring({ target, kind: "weight", key }, "0", `${weight || DEFAULT_WEIGHT}`),
    ...restoring(disabled, "true", "false"),
  ];
  return changes.length ? button("Restore", "Restored", changes) : button("Drain", "Drained", [[disabled, "true"]]);
}

/** Return the button that sets a canary to 0%, or null unless the rule is a canary that receives calls. */
export function rollBackButton(state, rule) {
  const value = rule && JSON.parse(rule.value);
  if (!value?.percent) return null;
  const stopped = JSON.stringify({ ...value, percent: 0 });
  async function rollBack() {
    if (!(await maySave("Roll back", rule, stopped))) return;
    await report(`Rolled back ${nameOf(rule)}`, edit(rule, stopped, rule));
  }
  return action(state, "Roll back", rollBack, "button.bad");
}

export async function remove(rule) {
  const dangers = await dangersOf(rule, null);
  if (!(await confirmed("Remove", `the ${rule.kind} rule of ${rule.target}`, dangers))) return;
  await report(`Removed ${nameOf(rule)}`, edit(rule, null, rule));
}

export async function undo({ source, id, previous, ...rule }) {
  const dangers = await dangersOf(rule, previous == null ? null : JSON.stringify(previous));
  const what = `the change of ${nameOf(rule)}`;
  if (dangers.length && !(await confirmed("Undo", what, dangers))) return;
  await report(`Undid ${what}`, send("undo", { source, id }));
}
