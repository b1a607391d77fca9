"use strict";
// Draws the runs in window.runs. While the run goes on, `atoll dashboard` serves new data at data.json.

const byId = (id) => document.getElementById(id);
const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue("--" + name).trim();
const LINES = ["#1f7fd1", "#e07b1a", "#149a8c", "#a85fd0", "#d8434f", "#7f8b99", "#c9a227", "#3aa655"];
const CELLS = { "-2": "offline", "-3": "idle", "-4": "joining", "-5": "training", "-6": "owner", "-7": "excluded" };
const LEGEND = [["merged", "merged"], ["half", "partly merged"], ["few", "hardly merged"], ["training", "training"],
  ["joining", "joining"], ["idle", "idle"], ["excluded", "excluded"], ["offline", "offline"], ["owner", "used by its owner"]];
const OVER = { tokens: "by tokens", t: "by time" };
const STATES = { ready: "training", away: "offline", ended: "ended", yielded: "used by its owner" };
const REFRESH_MS = 2000;
const JOINED_POINTS_MIN = 8;  // A line through fewer evaluations would lie far above the true curve.
const MARK_SIZE = 4;
let newest = "", chosen = 0, over = "tokens", each = false, isLog = false;
const charts = {};

function element(tag, text = "", kind = "") {
  const made = document.createElement(tag);
  made.textContent = text;
  made.className = kind;
  return made;
}

const short = (value) => value == null ? "–" : Math.abs(value) >= 1e9 ? (value / 1e9).toFixed(1) + "B"
  : Math.abs(value) >= 1e6 ? (value / 1e6).toFixed(1) + "M" : Math.abs(value) >= 1e4 ? (value / 1e3).toFixed(0) + "k"
  : Math.abs(value) >= 100 ? value.toFixed(0) : String(+value.toPrecision(3));
const percent = (value) => value == null ? "–" : (100 * value).toFixed(value > 0.995 || value < 0.1 ? 0 : 1) + "%";
const clock = (seconds) => seconds < 120 ? +seconds.toFixed(1) + " s" : seconds < 7200 ? +(seconds / 60).toFixed(1) + " min"
  : (seconds / 3600).toFixed(1) + " h";

// ---------------------------------------------------------------- charts

// A logarithmic scale that fits the data, and not the nearest powers of ten.
const LOG_SCALE = { distr: 3, range: (_, low, high) => low > 0 ? [low / 1.03, high * 1.03] : [1, 10] };
const LOG_AXIS = {
  splits: (_, __, low, high) => [0.05, 0.275, 0.5, 0.725, 0.95].map((share) => +(low * (high / low) ** share).toPrecision(3)),
  filter: (_, splits) => splits,
};

function drawMarks(plot, axis) {
  const run = window.runs[chosen], pen = plot.ctx, { left, top, width, height } = plot.bbox, pixel = devicePixelRatio;
  const visible = (marks) => pointsOf(marks, "text", axis).map(([x, text]) => [plot.valToPos(x, "x", true), text])
    .filter(([x]) => x >= left - 1 && x <= left + width + 1);
  pen.save();
  pen.setLineDash([]);
  pen.lineWidth = pixel;
  pen.strokeStyle = pen.fillStyle = colour("soft");
  pen.font = `${12 * pixel}px system-ui`;
  pen.textAlign = "left";
  pen.textBaseline = "top";
  visible(run.stages).forEach(([x, text], index) => {
    pen.stroke(new Path2D(`M${x} ${top}v${height}`));
    pen.fillText(text, x + 4 * pixel, top + (index % 3) * 14 * pixel);
  });
  pen.strokeStyle = colour("few");
  pen.lineWidth = 2 * pixel;
  const size = MARK_SIZE * pixel, y = top + height - 3 * size;
  for (const [x] of visible(run.departures)) pen.stroke(new Path2D(`M${x - size} ${y}l${2 * size} ${2 * size}m0 ${-2 * size}l${-2 * size} ${2 * size}`));
  pen.restore();
}

function chart(id, series, tables, axis, { log = false, marks = false } = {}) {
  // tables: one [xs, ys, ...] for each source; their x values may differ.
  const full = tables.filter((table) => table[0].length);
  const data = full.length ? uPlot.join(full) : [[]];
  const shown = series.filter((_, index) => tables[index][0].length);
  const flat = shown.flat();
  const key = flat.map((one) => one.label).join() + axis + log;
  const place = byId(id);
  if (charts[id] && charts[id].key === key) return charts[id].plot.setData(data);
  if (charts[id]) charts[id].plot.destroy();
  const axes = { stroke: colour("soft"), grid: { stroke: colour("line"), width: 1 }, ticks: { show: false } };
  const format = axis === "tokens" ? short : clock;
  const plot = new uPlot({
    width: place.clientWidth, height: id === "loss" ? 320 : 190,
    scales: { x: { time: false }, y: log ? LOG_SCALE : {} }, cursor: { points: { size: 6 } },
    hooks: { draw: marks ? [(drawn) => drawMarks(drawn, axis)] : [] },
    legend: { show: flat.length <= 10 },
    axes: [{ ...axes, values: (_, values) => values.map(format) }, { ...axes, ...(log ? LOG_AXIS : {}), size: 64, values: (_, values) => values.map(short) }],
    series: [{ label: axis === "tokens" ? "tokens" : "time", value: (_, value) => value == null ? "–" : format(value) },
      ...flat.map((one) => ({ width: 2, spanGaps: true, points: { show: false }, value: (_, value) => short(value), ...one }))],
  }, data, place);
  charts[id] = { key, plot };
}

// Returns the [x, value] of each point that lies on this axis.
function pointsOf(curve, key, axis) {
  return curve[axis].map((x, index) => [x, curve[key][index]]).filter(([x]) => x != null);
}

function tableOf(points) {
  const rising = points.filter(([x], index) => index === 0 || x > points[index - 1][0]);
  return [rising.map(([x]) => x), rising.map(([, value]) => value)];
}

// An exponential moving average, corrected so that it begins at the first value.
function smoothed(points, weight) {
  let sum = 0, total = 0;
  return points.map(([x, value]) => {
    sum = weight * sum + value;
    total = weight * total + 1;
    return [x, sum / total];
  });
}

function lossTable(curve, weight = 0) {
  const points = pointsOf(curve, "loss", over).filter(([, loss]) => loss != null && (!isLog || loss > 0));
  return tableOf(smoothed(points, weight));
}

function drawRates(runs) {
  byId("rate").parentElement.hidden = runs.every((run) => !run.rates.lr.length);
  const series = runs.map((run, index) => [{ label: run.name, stroke: LINES[index % LINES.length] }]);
  if (!byId("rate").parentElement.hidden) chart("rate", series, runs.map((run) => tableOf(pointsOf(run.rates, "lr", over))), over, { marks: true });
}

function drawLoss(runs) {
  const weight = +byId("smoothing").value;
  const series = [], tables = [], many = runs.length > 1;
  runs.forEach((run, index) => {
    const line = LINES[index % LINES.length];
    if (each && index === chosen && over === "t") {
      run.learners.forEach((one, number) => {
        series.push([{ label: one.name, stroke: LINES[(number + 1) % LINES.length], width: 1 }]);
        tables.push(lossTable({ t: one.loss[0], loss: one.loss[1] }, weight));
      });
    }
    series.push([{ label: many ? run.name + ", training" : "training, all learners", stroke: line }]);
    tables.push(lossTable(run.curve, weight));
    if (weight && index === chosen) {
      series.push([{ label: many ? run.name + ", unsmoothed" : "unsmoothed", stroke: line + "50", width: 1 }]);
      tables.push(lossTable(run.curve));
    }
    const heldOut = many ? line : colour("ink");  // With several runs, a colour stands for its run.
    const paths = run.evals.loss.length < JOINED_POINTS_MIN ? { paths: () => null } : {};
    series.push([{ label: many ? run.name + ", held-out" : "held-out", stroke: heldOut, dash: [6, 4], ...paths, points: { show: true, size: 10, fill: heldOut } }]);
    tables.push(lossTable(run.evals));
  });
  chart("loss", series, tables, over, { log: isLog, marks: true });
}

// ---------------------------------------------------------------- learners

function drawLearners(run) {
  const table = byId("learners"), head = element("tr"), body = element("tbody");
  for (const [text, kind] of [["", ""], ["from start to now", "strip"], ["took part", "number"], ["tokens", "number"], ["weight", "number"],
    ["agreement", "number"], ["steps/merge", "number wide"], ["tokens/s", "number wide"], ["steps", "number wide"], ["now", "wide"]]) {
    head.append(element("th", text, kind));
  }
  for (const one of run.learners) {
    const row = element("tr", "", one.in ? "" : "out"), strip = element("td", "", "strip"), canvas = element("canvas");
    canvas.width = one.cells.length;
    canvas.height = 1;
    canvas.style.imageRendering = "pixelated";
    canvas.title = one.last ? "newest contribution: " + one.last : "";
    strip.append(canvas);
    const now = (STATES[one.state] || one.state) + (one.sessions > 1 ? `, back ${one.sessions - 1}×` : "");
    row.append(element("td", one.name), strip, element("td", percent(one.merged), "number"), element("td", percent(one.token_share), "number"),
      element("td", percent(one.weight_share), "number"), element("td", one.similarity == null ? "–" : one.similarity.toFixed(2), "number"),
      element("td", short(one.merge_steps && Math.round(one.merge_steps)), "number wide"), element("td", short(one.tokens_s), "number wide"),
      element("td", one.steps.toLocaleString("en"), "number wide"), element("td", now, "wide"));
    body.append(row);
    const pen = canvas.getContext("2d");
    one.cells.forEach((cell, index) => {
      if (cell === -1) return;
      pen.fillStyle = shades[cell < 0 ? CELLS[cell] : cell >= 75 ? "merged" : cell >= 25 ? "half" : "few"];
      pen.fillRect(index, 0, 1, 1);
    });
  }
  const header = element("thead");
  header.append(head);
  table.replaceChildren(header, body);
}

let shades = {};
function readColours() {
  shades = Object.fromEntries(LEGEND.map(([name]) => [name, colour(name)]));
  byId("legend").replaceChildren(...LEGEND.map(([name, text]) => {
    const item = element("span"), box = element("i");
    box.style.background = shades[name];
    item.append(box, text);
    return item;
  }));
}

// ---------------------------------------------------------------- the rest

function table(rows) {
  const made = element("table");
  for (const cells of rows) {
    const row = element("tr");
    row.append(...cells.map((cell) => element("td", cell)));
    made.append(row);
  }
  return made;
}

function drawDetails(run) {
  byId("details").replaceChildren(...Object.entries(run.details).map(([title, rows]) => {
    const part = element("div");
    part.append(element("h2", title), table(rows));
    return part;
  }));
}

function evaluation(run) {
  return short(run.evaluated) + (run.evaluated == null ? "" : ` at ${percent(run.evaluated_at)} of the run`);
}

function drawCompared(runs) {
  byId("compared").hidden = runs.length < 2;
  const row = (name, value) => [name, ...runs.map(value)];
  byId("compared").querySelector("table").replaceWith(table([
    row("", (run) => run.name), row("training loss", (run) => short(run.loss)), row("held-out loss", evaluation),
    row("tokens", (run) => short(run.tokens)), row("tokens/s", (run) => short(run.tokens_s)), row("merged", (run) => percent(run.kept)),
    row("learners", (run) => String(run.learners.length)), row("time", (run) => run.elapsed),
  ]));
}

function buttons(place, names, pressed, press) {
  byId(place).replaceChildren(...names.map((name, index) => {
    const button = element("button", name);
    button.setAttribute("aria-pressed", pressed(index));
    button.onclick = () => { press(index); draw(); };
    return button;
  }));
}

function draw() {
  const runs = window.runs, run = runs[chosen];
  document.title = `${run.level === "bad" ? "⚠ " : ""}${run.name} – Atoll`;
  byId("name").textContent = run.name;
  buttons("runs", runs.length > 1 ? runs.map((one) => one.name) : [], (index) => index === chosen, (index) => { chosen = index; });
  buttons("over", [...Object.values(OVER), "each learner"], (index) => index === 2 ? each : Object.keys(OVER)[index] === over,
    (index) => { if (index === 2) { each = !each; over = "t"; } else { over = Object.keys(OVER)[index]; } });
  buttons("scale", ["log scale"], () => isLog, () => { isLog = !isLog; });
  byId("progress").textContent = [run.phase, run.position, run.elapsed,
    run.left && `${run.left} left`, run.standby != null && (run.standby ? "a standby is waiting" : "no standby")].filter(Boolean).join(" · ");
  byId("bar").firstElementChild.style.width = percent(run.progress);
  byId("verdict").textContent = run.verdict;
  byId("verdict").className = run.level;
  byId("problems").replaceChildren(...run.problems.map((text) => element("li", text)));
  byId("losses").textContent = [`Training ${short(run.loss)}`, run.evaluated != null && `held-out ${evaluation(run)}`].filter(Boolean).join(", ");
  byId("marks").hidden = !run.departures.t.length;
  drawLoss(runs);
  drawRates(runs);
  drawLearners(run);
  chart("speed", [[{ label: "all learners", stroke: LINES[0] }]], [[run.speed.t, run.speed.all]], "t");
  chart("links", [[{ label: "from learners", stroke: LINES[0] }, { label: "to learners", stroke: LINES[1] }]], [[run.links.t, run.links.in, run.links.out]], "t");
  byId("events").replaceChildren(...run.events.map(([seconds, text]) => {
    const item = element("li");
    item.append(element("time", clock(seconds)), element("span", text));
    return item;
  }));
  drawCompared(runs);
  drawDetails(run);
}

function redraw() {
  for (const id of Object.keys(charts)) { charts[id].plot.destroy(); delete charts[id]; }
  readColours();
  if (window.runs) draw();
}

async function refresh() {
  try {
    const answer = await fetch("data.json");
    if (!answer.ok) {
      byId("verdict").textContent = await answer.text();
      byId("verdict").className = "bad";
      return setTimeout(refresh, 5 * REFRESH_MS);
    }
    const text = await answer.text();
    if (text !== newest) { newest = text; window.runs = JSON.parse(text); draw(); }
  } catch { byId("progress").textContent += " · the dashboard does not answer; showing its last figures"; return setTimeout(refresh, 5 * REFRESH_MS); }
  if (window.runs.some((run) => run.phase !== "over")) setTimeout(refresh, REFRESH_MS);
}

matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redraw);
byId("smoothing").oninput = () => drawLoss(window.runs);
let resized = 0;
addEventListener("resize", () => { clearTimeout(resized); resized = setTimeout(redraw, 150); });
redraw();
if (!window.runs) refresh();
