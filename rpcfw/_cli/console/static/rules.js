// The traffic rules, their history, and the form that sets one.

import { lockReason, refreshing, request, session } from "./api.js";
import { badge, empty, field, h, number, patch, percent, table } from "./dom.js";
import {
  action,
  current,
  describe,
  edit,
  isRepeatedClick,
  isRuleOf,
  linesOf,
  maySave,
  nameOf,
  NO_SOURCE,
  outcome,
  outcomeLine,
  remove,
  rollBackButton,
  rulesOf,
  undo,
} from "./edits.js";

const FORCE = "Fail instead of falling back";
const MAX_SUGGESTIONS = 100;
const BALANCERS = [
  "power_of_two",
  "round_robin",
  "smooth_weighted",
  "weighted_random",
  "least_in_flight",
  "least_loaded",
  "shortest_response",
];
const SELECTOR = [
  ["version", "Version", "text"],
  ["labels", "Labels", "pairs"],
  ["addresses", "Addresses", "lines"],
  ["force", FORCE, "checkbox"],
];
/** For each kind of rule: its description, its fields as [name, label, type], and the label of its key, if any. */
const KINDS = {
  canary: [
    "Sends a percentage of the calls to the instances that meet all conditions.",
    [["percent", "Percent", "number"], ...SELECTOR],
  ],
  weight: ["Overrides the load balancing weight of an instance.", [["value", "Weight", "number"]], "Instance"],
  disabled: ["Stops sending calls to an instance.", [["value", "Disabled", "checkbox"]], "Instance"],
  route: [
    "Sends matching calls to the selected instances.",
    [["metadata", "Calls with metadata", "pairs"], ["methods", "Calls to methods", "lines"], ...SELECTOR],
    "Route name",
  ],
  by_tag: ["Routes each call by the tag in this metadata key.", [["value", "Metadata key", "text"]]],
  force: ["Fails calls if the routing rules leave no reachable instance.", [["value", FORCE, "checkbox"]]],
  balancer: ["Selects the load balancer.", [["value", "Balancer", BALANCERS]]],
  timeout_s: ["Sets the timeout of a service or method.", [["value", "Seconds", "number"]]],
  retries: ["Sets the number of retries for a service or method.", [["value", "Retries", "number"]]],
  rate_limit: [
    "Limits the calls that each server process accepts.",
    [
      ["rate_per_s", "Calls per second", "number"],
      ["burst", "Burst", "number"],
      ["per_caller", "Per caller", "checkbox"],
    ],
  ],
};

const NAME_COLUMNS = [
  ["Service or method", (rule) => rule.target],
  ["Rule", (rule) => [badge(rule.kind === "canary" ? "canary" : "muted", rule.kind), h("code", {}, rule.key)]],
];

/** Return the control for a field, and a function that reads its value, which is undefined if the field is empty. */
function control([name, label, type], initial) {
  const isList = type === "pairs" || type === "lines";
  const node = Array.isArray(type)
    ? h(
        "select",
        { name },
        type.map((one) => h("option", {}, one)),
      )
    : isList
      ? h("textarea", {
          name,
          rows: 2,
          spellcheck: "false",
          placeholder: type === "pairs" ? "name=value, one per line" : "One per line",
        })
      : h("input", {
          name,
          type,
          step: "any",
          checked: initial ?? name === "value",
          required: type !== "checkbox" && ["value", "percent", "rate_per_s"].includes(name),
        });
  if (initial != null) node.value = linesOf(initial).join("\n");
  const untouched = initial != null && node.value;
  function pair(line) {
    if (!line.includes("=")) throw new Error(`${label}: write “${line}” as name=value`);
    return line.split(/\s*=\s*(.*)/, 2);
  }
  return [
    field(label, node),
    () => {
      // An unchecked option is left out, so that the rule only has what was chosen.
      if (type === "checkbox") return node.checked || (name === "value" ? false : undefined);
      if (node.value === untouched) return initial;
      const lines = node.value
        .split("\n")
        .map((line) => line.trim())
        .filter(Boolean);
      if (!lines.length || !isList) return lines[0] && (type === "number" ? Number(lines[0]) : lines[0]);
      if (type === "lines") return lines;
      const pairs = Object.fromEntries(lines.map(pair));
      if (Object.keys(pairs).length < lines.length) throw new Error(`${label}: use each name only once`);
      return pairs;
    },
  ];
}

/** Return a table of the preview: each instance's share of one kind of call, now and after saving. */
function sharesTable({ calls, rows, omitted, is_measured }, instances) {
  const hasAfter = rows[0].after != null;
  function row({ address, before, after }) {
    const instance = instances.find((one) => one.address === address);
    const name = address ? [h("code", {}, address), " ", h("span.muted", {}, instance?.version)] : "Calls that fail";
    return h(
      address ? "tr" : "tr.bad",
      {},
      h("td", {}, name),
      h("td.number", {}, percent(before)),
      hasAfter && h("td.number", {}, h(percent(before) === percent(after) ? "span" : "strong", {}, percent(after))),
    );
  }
  const headings = [
    h("th", {}, "Instance"),
    h("th.number", {}, "Before ", h("small", {}, is_measured ? "(measured)" : "(estimated)")),
    hasAfter && h("th.number", {}, "After ", h("small", {}, "(estimated)")),
  ];
  const rest = `and ${number(omitted)} more${hasAfter ? ", whose shares change no more than these" : ""}`;
  const footer = h("td.muted", { colspan: 3 }, rest);
  return h(
    "table",
    {},
    h("caption", {}, calls),
    h("thead", {}, h("tr", {}, headings)),
    h("tbody", {}, rows.map(row)),
    omitted > 0 && h("tfoot", {}, h("tr", {}, footer)),
  );
}

/** Return the rules of one service, or of all, and a form to set one. Updates never touch the form's fields. */
export function rulesPanel(service) {
  let state;
  let controls;
  let token;
  let replaced;
  let isEdited; // whether the user has changed the form since submitting it
  const problem = h("p.notice.bad");
  const help = h("p.muted");
  const fields = h("div.fields");
  const preview = h("div.stack.preview");
  const conflict = h("p.notice.warn");
  const notice = h("span.muted");
  const failure = h("p.notice.bad", { role: "alert" });
  const status = h("span", { role: "status" });
  const saved = outcomeLine(status, "span");
  const onclick = (event) => !isRepeatedClick(event); // returning false keeps the form from being submitted
  const save = h("button.primary", { onclick }, "Save rule");
  const targets = h("datalist", { id: "targets" });
  const addresses = h("datalist", { id: "addresses" });
  const target = h("input", {
    name: "service",
    value: service,
    list: "targets",
    required: true,
    placeholder: "shop.Orders or shop.Orders/place",
    oninput: rebase,
  });
  const kind = h(
    "select",
    { name: "kind", onchange: () => choose(kind.value) },
    Object.keys(KINDS).map((name) => h("option", {}, name)),
  );
  const key = h("input", { name: "key", list: "addresses", oninput: rebase });
  const keyField = field("Key", key);
  const spellings = new Map();
  const chosen = () => spellings.get(nameOf(typed())) ?? typed(); // previews report the stored spelling
  const typed = () => ({ target: target.value.trim(), kind: kind.value, key: key.required ? key.value.trim() : null });
  const instancesOf = (name) => state.services.find((one) => one.name === name)?.instances ?? [];
  const isBlank = () =>
    [...fields.querySelectorAll("input:not([type=checkbox]), [name=value], textarea")].every((one) => !one.value);
  const loadPreview = refreshing(
    "preview",
    ({ rule: [target, kind, key], shares, balancer, warning }, sent) => {
      spellings.set(nameOf(sent), { target, kind, key });
      patch(
        preview,
        shares.map((one) => sharesTable(one, instancesOf(target))),
        h("p.notice.warn", {}, balancer),
        h("p.notice.warn", {}, warning),
      );
    },
    showInvalid,
  );

  function showInvalid(error) {
    patch(preview, h("p.notice.muted", {}, error.message));
  }
  function onEdit() {
    isEdited = true;
    failure.textContent = "";
    if (!save.ariaBusy) saved.clear();
    update(state);
  }
  function rebase() {
    replaced = current(state, chosen());
    onEdit();
  }
  function choose(name, value) {
    kind.value = name;
    const [description, wanted, keyLabel] = KINDS[name];
    controls = wanted.map((one) => [one[0], ...control(one, one[0] === "value" ? value : value?.[one[0]])]);
    fields.replaceChildren(...controls.map(([, node]) => node));
    help.textContent = description;
    keyField.firstChild.data = keyLabel ?? "";
    key.required = Boolean(keyLabel);
    keyField.hidden = !keyLabel;
    if (state) rebase();
  }
  function fill(rule, value = JSON.parse(rule.value)) {
    [target.value, key.value] = [rule.target, rule.key ?? ""];
    choose(rule.kind, value);
    form.scrollIntoView();
    fields.querySelector("[name]").focus();
  }
  function entered() {
    const values = Object.fromEntries(controls.map(([name, , read]) => [name, read()]));
    return JSON.stringify(values.value ?? values);
  }
  async function onsubmit(event) {
    event.preventDefault();
    if (save.ariaBusy) return;
    save.ariaBusy = "true"; // disabling the button would take the focus from it
    isEdited = false;
    failure.textContent = "";
    outcome.clear();
    saved.show("muted", "Saving…");
    try {
      const rule = chosen();
      const value = entered();
      const expected = replaced;
      if (!(await maySave("Save", rule, value))) return saved.clear();
      // The next edit must expect the stored value, which has lowercase metadata names and full URLs.
      const previewing = request("preview", { ...rule, value }).catch(() => ({ value }));
      const [result, stored] = await Promise.all([edit(rule, value, expected), previewing]);
      if (nameOf(rule) === nameOf(chosen())) replaced = { value: stored.value };
      if (isEdited || !form.isConnected) {
        saved.clear();
        outcome.showDone(`Set ${nameOf(rule)} to ${describe(JSON.parse(value))}`, result);
      } else saved.showDone("Saved", result);
    } catch (error) {
      saved.clear();
      failure.textContent = `Save failed: ${error.message}`;
      if (!form.isConnected) outcome.show("bad", failure.textContent);
    } finally {
      save.ariaBusy = null;
      update(state);
    }
  }
  const [list, setRows] = table(
    "Rules in effect",
    [
      ...NAME_COLUMNS,
      ["Value", (rule) => [describe(JSON.parse(rule.value)), h("small.warn", {}, rule.warning)]],
      [
        "Source",
        ({ sources }) => [
          h("code.path", {}, sources.at(-1)),
          sources.length > 1 && h("small.muted", {}, `overrides ${sources.slice(0, -1).join(", ")}`),
        ],
      ],
      [
        "Actions",
        (rule) => [
          rollBackButton(state, rule),
          " ",
          action(state, "Edit", () => fill(rule)),
          " ",
          action(state, "Remove", () => remove(rule)),
        ],
        "number",
      ],
    ],
    nameOf,
  );

  function update(latest) {
    state = latest;
    list.hidden = form.hidden = !state.rules;
    if (!state.rules) return;
    const now = current(state, chosen());
    const instances = instancesOf(target.value);
    if (isBlank() && !form.contains(document.activeElement)) replaced = now;
    const [was, is] = [replaced, now].map((rule) => describe(JSON.parse(rule?.value ?? "null")));
    const words = (text) => text.split(/,? /).sort().join(); // the order of keys does not matter
    // While the form is saving, the change may be its own.
    const hasConflict = !save.ariaBusy && (failure.textContent.includes("has changed") || words(was) !== words(is));
    patch(
      conflict,
      hasConflict && [
        `This rule has changed. It is now: ${is} `,
        h(
          "button",
          {
            type: "button",
            onclick: () => {
              rebase();
              save.focus();
            },
          },
          "Continue with my values",
        ),
      ],
    );
    save.disabled = Boolean(lockReason(state));
    if (token !== session.token) failure.textContent = ""; // it may be about the previous token
    token = session.token;
    saved.update();
    patch(notice, lockReason(state) || `Saves to ${state.rules.source}${now ? ` and replaces: ${is}` : ""}`);
    patch(problem, state.rules.problem);
    patch(
      targets,
      state.services.map((one) => h("option", { value: one.name })),
    );
    const suggested = instances.filter((one) => one.address.includes(key.value.trim())).slice(0, MAX_SUGGESTIONS);
    patch(
      addresses,
      suggested.map((one) => h("option", { value: one.address, label: one.isCanary && "canary" })),
    );
    setRows(
      rulesOf(state).filter((rule) => !service || isRuleOf(state, service, rule)),
      "There are no rules. Clients and servers use their own settings.",
    );
    try {
      preview.hidden = !form.checkValidity();
      if (!preview.hidden) loadPreview({ ...typed(), value: entered() });
    } catch (error) {
      showInvalid(error);
    }
  }
  function setCanary(version) {
    const rule = { target: service, kind: "canary" };
    const old = JSON.parse(current(state, rule)?.value ?? "{}");
    fill(rule, old.version === version ? old : { percent: 10, version });
  }
  choose("canary");
  list.prepend(problem);
  fields.oninput = onEdit;
  const form = h(
    "form.card.padded",
    { onsubmit },
    h("h2", {}, "Set a rule"),
    h("div.row", {}, field("Service or method", target), field("Rule", kind), keyField),
    help,
    fields,
    preview,
    conflict,
    failure,
    h("div.row", {}, save, status, notice),
    targets,
    addresses,
  );
  return { list, form, update, canaryButton: (version) => action(state, "Set canary", () => setCanary(version)) };
}

export function rulesView({ rules }) {
  const { list, form, update } = rulesPanel();
  const sources = rules
    ? h(
        "p.muted",
        {},
        "Sources, from lowest to highest precedence: ",
        rules.sources.map((name) => badge("muted", name)),
      )
    : empty(NO_SOURCE);
  return [[h("h1", {}, "Traffic rules"), sources, list, form], update];
}

export function historyView() {
  let state;
  const problem = h("p.notice.bad");
  const [list, setRows] = table(
    "Changes",
    [
      ["Time", (one) => new Date(one.time * 1000).toLocaleString("sv"), null, (one) => one.time],
      ["Author", (one) => one.author],
      ...NAME_COLUMNS,
      ["Change", (one) => [describe(one.value), h("small.muted", {}, `was ${describe(one.previous)}`)]],
      ["Source", (one) => h("code.path", {}, one.source)],
      ["Actions", (one) => action(state, "Undo", () => undo(one)), "number"],
    ],
    (one) => `${one.source} ${one.id}`,
    (one) => `${one.author} ${nameOf(one)} ${describe(one.value)} was ${describe(one.previous)} ${one.source}`,
  );
  const load = refreshing("history", (changes) =>
    setRows(changes, state.rules ? "No changes have been recorded." : NO_SOURCE),
  );
  return [
    [h("h1", {}, "History"), problem, list],
    (latest) => {
      state = latest;
      patch(problem, state.rules?.problem);
      load({});
    },
  ];
}
