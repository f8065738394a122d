// The traffic rules, with a form to set one.

import { lockReason, request } from "./api.js";
import { badge, empty, field, h, patch, table } from "./dom.js";

/** For each kind of rule: its description, an example value, and the label of its key if it has one. */
const KINDS = {
  canary: ["Sends a percentage of the calls to the instances with these labels, version or addresses.", '{"percent": 10, "version": "2.0"}'],
  weight: ["Overrides the load balancing weight of an instance.", "50", "Instance"],
  disabled: ["Stops sending calls to an instance.", "true", "Instance"],
  route: ["Sends matching calls to the selected instances.", '{"metadata": {"tenant": "beta"}, "labels": {"zone": "a"}}', "Route name"],
  by_tag: ["Routes each call by the tag in this metadata key.", '"tag"'],
  balancer: ["Selects the load balancer, such as round_robin, smooth_weighted or least_in_flight.", '"round_robin"'],
  timeout_s: ["Sets the timeout of a service or method, in seconds.", "0.5"],
  retries: ["Sets the number of retries for a service or method.", "2"],
  rate_limit: ["Limits the calls per second that each server process accepts.", '{"rate_per_s": 100}'],
};

export function rulesView(state) {
  const title = h("h1", {}, "Traffic rules");
  if (!state.rules) return [[title, empty("To see and edit traffic rules, start the console with --rules SOURCE.")], () => {}];
  const source = h("code.muted"), notice = h("p.notice.muted"), problem = h("p.notice.bad"), help = h("p.muted");
  const failure = h("p.notice.bad", { role: "alert" }), status = h("span.good", { role: "status" });
  const targets = h("datalist", { id: "targets" }), addresses = h("datalist", { id: "addresses" });
  const target = h("input", { name: "service", list: "targets", required: true, placeholder: "shop.Orders or shop.Orders/place", oninput: () => update(state) });
  const kind = h("select", { name: "kind", onchange: () => choose(kind.value) }, Object.keys(KINDS).map((name) => h("option", {}, name)));
  const key = h("input", { name: "key", list: "addresses" }), keyField = field("Key", key);
  const value = h("textarea", { name: "value", rows: 2, required: true, spellcheck: "false" });
  const save = h("button.primary", {}, "Save rule");

  function choose(name) {
    const [description, example, keyLabel] = KINDS[(kind.value = name)];
    help.textContent = description;
    value.value = example;
    keyField.firstChild.data = keyLabel ?? "";
    keyField.hidden = !(key.required = Boolean(keyLabel));
  }
  function fill(rule) {
    choose(rule.kind);
    [target.value, key.value, value.value] = [rule.target, rule.key ?? "", rule.value];
    value.focus();
  }
  async function edit(rule, done) {
    status.textContent = failure.textContent = "";
    await request("edit", rule).then(() => (status.textContent = done), (error) => (failure.textContent = error.message));
  }
  function onsubmit(event) {
    event.preventDefault();
    edit({ target: target.value.trim(), kind: kind.value, key: key.required ? key.value.trim() : null, value: value.value }, "Saved");
  }
  function remove(rule) {
    if (confirm(`Remove the ${rule.kind} rule of ${rule.target}?`)) edit({ ...rule, value: null }, "Removed");
  }
  const action = (label, run, rule) => h("button", { disabled: save.disabled, onclick: () => run(rule) }, label);
  const [list, setRows] = table("Rules", [
    ["Service or method", (rule) => [rule.target, " ", !state.services.some((one) => one.name === rule.target.split("/")[0]) && badge("warn", "not listed")]],
    ["Rule", (rule) => [badge("muted", rule.kind), h("code", {}, rule.key)]],
    ["Value", (rule) => h("code", {}, rule.value)],
    ["Actions", (rule) => [action("Edit", fill, rule), " ", action("Remove", remove, rule)], "number"],
  ], (rule) => `${rule.target} ${rule.kind} ${rule.key ?? ""}`);

  function update(latest) {
    state = latest;
    const instances = state.services.find((one) => one.name === target.value)?.instances ?? [];
    save.disabled = Boolean(lockReason(state));
    patch(source, state.rules.source);
    patch(notice, lockReason(state));
    patch(problem, state.rules.problem);
    patch(targets, state.services.map((one) => h("option", { value: one.name })));
    patch(addresses, instances.map((one) => h("option", { value: one.address })));
    setRows(state.rules.listed, "There are no rules. Clients and servers use their own settings.");
  }
  choose("canary");
  const form = h("form.card.padded", { onsubmit }, h("h2", {}, "Set a rule"),
    h("div.row", {}, field("Service or method", target), field("Rule", kind), keyField), help, field("Value (JSON)", value),
    failure, h("div.row", {}, save, status), targets, addresses);
  return [[h("div.row", {}, title, source), problem, notice, list, form], update];
}
