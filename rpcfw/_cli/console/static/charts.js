// The charts of a service, with a line per version and a marker per rule change. They share one cursor and one legend.

import { duration, h, number, patch, percent } from "./dom.js";
import { describe } from "./edits.js";
import { errorShare, errorTone, versionBadge } from "./health.js";

const COLORS = ["line0", "line1", "line2", "line3", "line4", "line5"];
const MIN_SPAN_MS = 60_000;
const GAP_MS = 12_000; // points are about 5 s apart, so a longer distance means that data is missing
const MARKER_REACH = 0.05; // the share of the width within which the cursor selects a marker
const FIGURES = [
  { title: "Calls/s", read: (rate) => rate.calls, format: number },
  { title: "Errors", read: (rate) => (rate.calls ? errorShare(rate) : null), format: percent, toneOf: errorTone },
  { title: "p50", read: (rate) => rate.p50_ms, format: duration },
  { title: "p99", read: (rate) => rate.p99_ms, format: duration },
];

const clock = (time) => new Date(time).toLocaleTimeString("sv");
const valueOf = (figure, rate) => (rate ? figure.read(rate) : null);
const vertical = (kind, x) => h(`line.${kind}`, { x1: `${x}%`, x2: `${x}%`, y1: -4, y2: "100%" });

function formatted(figure, rate) {
  const value = valueOf(figure, rate);
  return value == null ? "–" : figure.format(value);
}

/** Return a round number for the top of an axis. Its half is round too. */
function axisTop(peak) {
  if (peak <= 0) return 1;
  const unit = 10 ** Math.floor(Math.log10(peak));
  return unit * ([1, 2, 3, 4, 6, 8].find((step) => step * unit >= peak) ?? 10);
}

function valueAxis(top, format) {
  return [0, 0.5, 1].map((share) => {
    const y = `${100 * (1 - share)}%`;
    const label = h("text", { x: -6, y, dy: 4, "text-anchor": "end" }, format(top * share));
    return [h("line", { x2: "100%", y1: y, y2: y }), label];
  });
}

function timeAxis(start, span) {
  return ["start", "middle", "end"].map((anchor, index) => {
    const time = start + (span * index) / 2;
    return h("text", { x: `${50 * index}%`, y: "100%", dy: 17, "text-anchor": anchor }, clock(time));
  });
}

function changeText({ time, kind, key, value }) {
  const rule = key ? `${kind} ${key}` : kind;
  return `${clock(time)} ${rule}: ${value == null ? "removed" : describe(value)}`;
}

/** Return the color of each version. The latest versions keep theirs or get a free one, and the others are gray. */
function colorsOf(points, previous) {
  const latestFirst = [...new Set(points.toReversed().flatMap(({ rates }) => [...rates.keys()].sort()))];
  const latest = latestFirst.slice(0, COLORS.length);
  const colors = new Map(latestFirst.slice(COLORS.length).map((version) => [version, "line-old"]));
  const free = new Set(COLORS);
  for (const version of latest) {
    if (free.delete(previous.get(version))) colors.set(version, previous.get(version));
  }
  const unused = [...free];
  for (const version of latest) {
    if (!colors.has(version)) colors.set(version, unused.shift());
  }
  return colors;
}

/** Return the charts, and a function that updates them from a service, its timeline's points and its rule changes. */
export function chartsPanel() {
  let service;
  let points = [];
  let changes = [];
  let versions = [];
  let start;
  let span;
  let cursor = null; // the chart that the user points at, and the position from 0 to 1
  let colors = new Map();
  const xOf = (time) => (100 * (time - start)) / span;
  const legend = h("div.row.legend");
  const charts = FIGURES.map(newChart);

  function newChart(figure) {
    function moveTo(share) {
      cursor = share == null ? null : { figure, share: Math.max(0, Math.min(1, share)) };
      if (service) charts.forEach(draw);
    }
    function follow({ clientX }) {
      const { left, width } = plot.getBoundingClientRect();
      moveTo((clientX - left) / width);
    }
    function onkeydown({ key }) {
      const step = { ArrowLeft: -5000, ArrowRight: 5000 }[key];
      if (step) moveTo((cursor?.share ?? 1) + step / span);
      if (key === "Escape") moveTo(null);
    }
    const plot = h("div.plot", {
      tabindex: 0,
      role: "group",
      "aria-label": `Chart of ${figure.title}. Use the arrow keys to read its values.`,
      onpointermove: follow,
      onclick: follow,
      onpointerleave: () => moveTo(null),
      onfocus: () => moveTo(cursor?.share ?? 1),
      onblur: () => moveTo(null),
      onkeydown,
    });
    const heading = h("div.row");
    const tooltip = h("div.card.tooltip", { role: "tooltip", hidden: true });
    const node = h("div.card.chart", { "data-chart": figure.title }, heading, plot, tooltip);
    return { figure, heading, plot, tooltip, node };
  }

  function labelOf(version) {
    const swatch = h(`span.swatch.${colors.get(version)}`);
    return h("span", {}, swatch, version || "unknown version", " ", versionBadge(service, version));
  }

  function line(figure, version, top) {
    let d = "";
    let previous = -Infinity;
    for (const { time, rates } of points) {
      const value = valueOf(figure, rates.get(version));
      if (value == null) continue;
      const command = time - previous < GAP_MS ? "L" : "M";
      d += `${command}${xOf(time)} ${100 - (100 * value) / top}h0`; // "h0" draws an isolated point as a dot
      previous = time;
    }
    return h(`path.${colors.get(version)}`, { d, "data-version": version });
  }

  function tooltipAt(figure, time) {
    const distance = (one) => Math.abs(one.time - time);
    const [point] = points.filter((one) => distance(one) < GAP_MS).sort((a, b) => distance(a) - distance(b));
    const row = (version) => h("p.row", {}, labelOf(version), h("b", {}, formatted(figure, point.rates.get(version))));
    const near = changes.filter((change) => distance(change) < MARKER_REACH * span);
    return [
      h("p.muted", {}, clock(point?.time ?? time)),
      point ? versions.filter((version) => point.rates.has(version)).map(row) : "No data",
      near.map((change) => h("p.warn", {}, changeText(change))),
    ];
  }

  function draw({ figure, heading, plot, tooltip }) {
    const latest = h("strong", { class: figure.toneOf?.(service.rate) }, formatted(figure, service.rate));
    patch(heading, h("span.muted", {}, figure.title), latest);

    const values = points.flatMap(({ rates }) => [...rates.values()].map(figure.read));
    const top = axisTop(Math.max(0, ...values));
    const lines = versions.map((version) => line(figure, version, top));
    const layers = [
      valueAxis(top, figure.format),
      timeAxis(start, span),
      h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, lines),
      changes.map((change) => vertical("marker", xOf(change.time))),
      cursor && vertical("cursor", 100 * cursor.share),
    ];
    patch(plot, h("svg", { width: "100%", height: "100%", "aria-hidden": "true" }, layers));

    tooltip.hidden = cursor?.figure !== figure;
    if (!tooltip.hidden) patch(tooltip, tooltipAt(figure, start + cursor.share * span));
  }

  function update(latest, newPoints, newChanges) {
    const now = Date.now();
    const timeOf = (age) => now - 1000 * age;
    service = latest;
    points = newPoints.map((point) => ({ time: timeOf(point[0]), rates: new Map(Object.entries(point.at(-1))) }));
    span = Math.max(MIN_SPAN_MS, now - (points[0]?.time ?? now));
    start = now - span;
    changes = newChanges.map((one) => ({ ...one, time: timeOf(one.age) })).filter((one) => one.time >= start);
    versions = [...new Set(points.flatMap(({ rates }) => [...rates.keys()]))].sort();
    colors = colorsOf(points, colors);
    const markerLabel = changes.length > 0 && h("span", {}, h("span.swatch.muted"), "Rule change");
    patch(legend, versions.map(labelOf), markerLabel);
    charts.forEach(draw);
    panel.hidden = !points.length;
  }

  const cards = charts.map((chart) => chart.node);
  const panel = h("section.stack", { hidden: true }, h("div.charts", {}, cards), legend);
  return [panel, update];
}
