// The documentation of a service, with a form to try each method.

import { lockReason, request, stream } from "./api.js";
import { badge, empty, field, h, number, patch } from "./dom.js";
import { canaryText } from "./health.js";

const SHOWN_ITEMS = 200;
const prose = (doc) =>
  doc &&
  h(
    "p.doc",
    {},
    doc
      .replace(/(?<=\S)\n(?=[\w`("])/g, " ")
      .split(/`+/)
      .map((part, index) => (index % 2 ? h("code", {}, part) : part)),
  );

function methodCard(service, method, instance, leaving) {
  let running;
  const status = h("span.muted", { role: "status" });
  const output = h("pre", { tabindex: 0 });
  const problem = h("p.notice.bad", { role: "alert" });
  const stop = h("button", { type: "button", hidden: true, onclick: () => running.abort() }, "Stop");
  const controls = method.fields.map((one) =>
    h(
      one.multiline ? "textarea" : "input",
      { rows: 3, spellcheck: "false", placeholder: one.required ? one.sample : "default" },
      one.multiline && one.required && one.sample,
    ),
  );
  async function onsubmit(event) {
    event.preventDefault();
    running?.abort();
    const own = (running = new AbortController());
    const began = performance.now();
    const form = Object.fromEntries(method.fields.map((one, index) => [one.name, controls[index].value]));
    let items = [];
    let count = 0;
    let outcome = "Finished";
    output.textContent = problem.textContent = "";
    status.textContent = "Calling…";
    stop.hidden = false;
    try {
      await stream(
        "call",
        { service, method: method.name, form, address: instance.value },
        AbortSignal.any([own.signal, leaving]),
        (batch) => {
          items = items.concat(batch).slice(-SHOWN_ITEMS);
          output.textContent = items.join("\n\n");
          status.textContent = `Received ${number((count += batch.length))}…`;
        },
      );
    } catch (error) {
      outcome = own.signal.aborted ? "Stopped" : "Failed";
      if (!own.signal.aborted) problem.textContent = error.message;
    }
    if (running !== own) return;
    const counted = method.streams
      ? ` · items: ${number(count)}${count > SHOWN_ITEMS ? `, showing the last ${SHOWN_ITEMS}` : ""}`
      : "";
    status.textContent = `${outcome} after ${number(performance.now() - began)} ms${counted}`;
    stop.hidden = true;
  }
  const labelOf = (one) =>
    h("span", {}, one.name, " ", h("code.muted", {}, one.type, one.stream && ", one JSON value per line"));
  return h(
    "section.card.padded.columns",
    { "data-method": method.name },
    h(
      "div.stack",
      {},
      h(
        "div.row",
        {},
        h("h2", {}, method.name),
        method.remarks.map((remark) => badge("muted", remark)),
      ),
      h("pre", {}, method.signature),
      prose(method.doc),
    ),
    h(
      "form",
      { onsubmit, "aria-label": `Try ${method.name}` },
      method.fields.map((one, index) => field(labelOf(one), controls[index])),
      h("div.row", {}, h("button.primary", {}, "Call"), stop, status),
      output,
      problem,
    ),
  );
}

export function methodsView(name, leaving) {
  let locked = "";
  let drawn; // thousands of options are too slow to redraw on every update
  const notice = h("p.notice.muted");
  const instance = h("select");
  const body = h("div.stack", {}, empty("Loading the documentation…"));
  const applyLock = () =>
    body.querySelectorAll("button.primary").forEach((button) => (button.disabled = Boolean(locked)));
  async function load() {
    try {
      const { doc, methods, messages } = await request("describe", { service: name });
      body.replaceChildren(
        h("div.columns", {}, h("div", {}, prose(doc)), h("div", {}, field("Instance to call", instance))),
        ...methods.map((method) => methodCard(name, method, instance, leaving)),
        messages.length
          ? h(
              "section.card.padded.stack",
              {},
              h("h2", {}, "Messages"),
              h(
                "div.columns",
                {},
                messages.map((text) => h("pre", {}, text)),
              ),
            )
          : "",
      );
      applyLock();
    } catch (error) {
      body.replaceChildren(
        h("p.notice.bad", { role: "alert" }, `Cannot load the documentation: ${error.message}`),
        h("div", {}, h("button", { onclick: load }, "Try again")),
      );
    }
  }
  load();
  return [
    [notice, body],
    (state) => {
      const chosen = instance.value;
      const service = state.services.find((one) => one.name === name);
      const options = new Map([["", "The first healthy instance"]]);
      for (const { address, isCanary } of service?.instances ?? []) {
        options.set(address, isCanary ? `${address} (${canaryText(service)})` : address);
      }
      if (!options.has(chosen)) options.set(chosen, chosen); // never switch instances silently
      const latest = JSON.stringify([...options]);
      if (latest !== drawn)
        patch(
          instance,
          [...options].map(([value, text]) => h("option", { value }, text)),
        );
      drawn = latest;
      if (instance.value !== chosen) instance.value = chosen;
      patch(notice, (locked = lockReason(state)));
      applyLock();
    },
  ];
}
