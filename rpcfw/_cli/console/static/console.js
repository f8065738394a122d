// The entry point: receives the state of the fleet, and selects the view by the URL's fragment.

import { session, setToken, unlock } from "./api.js";
import { h, patch, serviceUrl } from "./dom.js";
import { outcome } from "./edits.js";
import { graphView } from "./graph.js";
import { applyCallers, applyRoles } from "./health.js";
import { methodsView } from "./methods.js";
import { historyView, rulesView } from "./rules.js";
import { instancesView, servicesView } from "./services.js";

const $ = (selector) => document.querySelector(selector);
const SILENCE_MS = 10_000; // a state arrives every few seconds
let state;
let update;
let events;
let leaving;
let timer;

function viewOf(page, encoded, tab) {
  if (page === "graph") return graphView();
  if (page === "rules") return rulesView(state);
  if (page === "history") return historyView();
  if (page !== "service" || !encoded) return servicesView();
  const name = new URLSearchParams(`name=${encoded}`).get("name");
  const [nodes, updateTab] = tab === "methods" ? methodsView(name, leaving.signal) : instancesView(name);
  const link = (to, text) => h("a", { href: serviceUrl(name, to), "aria-current": to === tab && "page" }, text);
  return [
    [
      h("h1", {}, name),
      h("nav", { "aria-label": "Service" }, link("", "Instances"), link("methods", "Documentation")),
      ...nodes,
    ],
    updateTab,
  ];
}

function show() {
  if (location.hash.startsWith("#token=")) {
    // Browsers escape these four characters in a fragment.
    unlock(location.hash.slice("#token=".length).replace(/%(22|3C|3E|60)/g, decodeURIComponent)).catch(askForToken);
    history.replaceState(null, "", "#/");
  }
  if (!state) return;
  outcome.clear();
  $("#confirm").close();
  leaving?.abort();
  leaving = new AbortController();
  const [, page, name, tab = ""] = location.hash.split("/");
  const [nodes, updateView] = viewOf(page, name, tab);
  const current = ["graph", "rules", "history"].includes(page) ? `#/${page}` : "#/";
  for (const link of $("header nav").children) link.ariaCurrent = link.hash === current ? "page" : null;
  $("main").replaceChildren(...nodes);
  document.title = `${$("h1").textContent} · rpcfw console`;
  update = updateView;
  refresh();
}

function refresh() {
  if (!state) return;
  patch($("#registry"), state.registry);
  patch($("#problem"), state.problem && `The list may be incomplete or out of date: ${state.problem}`);
  patch($("#lock"), !state.writable ? "Read-only" : session.token ? "Lock" : "Unlock");
  Object.assign($("#lock"), { hidden: false, disabled: !state.writable });
  outcome.update();
  update(state);
}

function connect() {
  events?.close();
  clearTimeout(timer);
  if (document.hidden) return; // browsers allow six connections per host, so background tabs give up theirs
  const own = (events = new EventSource("events"));
  const after = (ms, run) => {
    clearTimeout(timer);
    timer = setTimeout(run, ms);
  };
  own.onmessage = ({ data }) => {
    after(SILENCE_MS, own.onerror);
    state = JSON.parse(data);
    applyRoles(state);
    applyCallers(state);
    document.body.classList.remove("stale");
    (update ? refresh : show)();
  };
  own.onerror = () => {
    own.close();
    document.body.classList.add("stale");
    patch($("#problem"), "The connection to the console was lost. Reconnecting…");
    after(1000, connect);
  };
  after(SILENCE_MS, own.onerror);
}

function askForToken(error) {
  patch($("dialog .notice"), error?.message);
  $("dialog form").reset();
  $("[name=author]").value = localStorage.author ?? "";
  $("dialog").showModal();
}

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  patch($("#theme"), theme === "dark" ? "Light theme" : "Dark theme");
}

$("#theme").onclick = () =>
  setTheme((localStorage.theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark"));
$("#lock").onclick = () => (session.token ? setToken("") : askForToken());
$("dialog [type=button]").onclick = () => $("dialog").close();
$("dialog form").onsubmit = (event) => {
  event.preventDefault();
  localStorage.author = $("[name=author]").value.trim();
  unlock($("dialog input").value.trim()).then(() => $("dialog").close(), askForToken);
};
addEventListener("token", () => {
  outcome.clear(); // it may be an error about the previous token
  refresh();
});
addEventListener("hashchange", () => {
  show();
  $("main").focus({ preventScroll: true });
});
document.addEventListener("visibilitychange", connect);
setTheme(localStorage.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light"));
show();
connect();
