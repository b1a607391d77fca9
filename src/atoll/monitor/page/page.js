// The page is a function of three things: the data (source.js), the user's choices (choices.js) and the time.
// Whenever one of them changes, the page is updated in place.

import { Chart } from "chart.js";
import { fragmentOf, parseChoices, selectedRun } from "choices.js";
import { MarkKind, lossCurves, marksOf, rateCurves, speedCurves, trafficCurves } from "curves.js";
import { byId, setSentence, setText, updateChildren } from "dom.js";
import { formatLoss, formatNumber } from "format.js";
import { ageText, freshnessOf, headlineOf, headlineWithoutData, markedName, progressText, titleOf } from "health.js";
import { showComparison, showDetails, showEvents, showLearners, showLosses, showProblems } from "panels.js";
import { EMPTY_SOURCE, nowUnixS, poll, savedSource } from "source.js";

const AGE_CHECK_MS = 1000;

const saved = JSON.parse(byId("data").textContent);
let source = saved === null ? EMPTY_SOURCE : savedSource(saved);
let choices = parseChoices(location.hash);

const smallChart = { height: 180, formatValue: formatNumber, startsAtZero: true, onZoom, onToggle };
const charts = {
  loss: new Chart(byId("loss"), { height: 320, formatValue: formatLoss, hasMarkLabels: true, onZoom, onToggle }),
  rate: new Chart(byId("rate"), smallChart),
  speed: new Chart(byId("speed"), smallChart),
  traffic: new Chart(byId("traffic"), smallChart),
};

// ---------------------------------------------------------------- showing

function show() {
  byId("content").hidden = source.runs.length === 0;
  showHealth();
  if (source.runs.length === 0) return;
  const run = selectedRun(source.runs, choices);
  showProblems(run);
  showControls();
  showLosses(run);
  showCharts(run);
  showLearners(run);
  showEvents(run);
  showDetails(run);
}

/** Show everything that depends on the age of the data. */
function showHealth() {
  if (source.runs.length === 0) {
    showHeadline(headlineWithoutData(source));
    return;
  }
  const unixS = nowUnixS();
  const run = selectedRun(source.runs, choices);
  const freshness = freshnessOf(run, source, unixS);
  const levelOf = (any) => headlineOf(any, source, unixS).level;
  document.title = titleOf(run, source.runs, levelOf);
  document.body.dataset.freshness = freshness;
  setText(byId("name"), run.name);
  setSentence(byId("progress"), progressText(run, freshness));
  setText(byId("age"), ageText(run, freshness, unixS));
  byId("bar").firstElementChild.style.width = `${100 * run.progress}%`;
  showHeadline(headlineOf(run, source, unixS));
  showRunButtons(run, levelOf);
  showComparison(source.runs, (any) => markedName(any.name, levelOf(any)));
}

function showHeadline({ level, text, earlier }) {
  byId("verdict").className = level;
  setSentence(byId("verdict"), text);
  setSentence(byId("earlier"), earlier);
}

function showRunButtons(selected, levelOf) {
  updateChildren(byId("runs"), source.runs.length > 1 ? source.runs : [], {
    keyOf: (run) => run.name,
    create: ({ name }) => {
      const button = document.createElement("button");
      button.addEventListener("click", () => choose({ run: name }));
      return button;
    },
    update: (button, run) => {
      setText(button, markedName(run.name, levelOf(run)));
      button.className = levelOf(run);
      button.ariaPressed = run === selected;
    },
  });
}

function showControls() {
  for (const button of byId("axes").children) button.ariaPressed = button.value === choices.axis;
  byId("log").ariaPressed = choices.isLog;
  byId("each").ariaPressed = choices.showsLearners;
  byId("reset").ariaDisabled = choices.zooms.size === 0; // A button that is really disabled would lose the focus.
  byId("smoothing").value = choices.smoothing;
}

function showCharts(run) {
  const { axis, hidden, isLog, zooms } = choices;
  const marks = marksOf(run, axis);
  const byChoice = { axis, zoom: zooms.get(axis), hidden, marks };
  const byTime = { axis: "t", zoom: zooms.get("t"), hidden };
  byId("failure-key").hidden = !marks.some((mark) => mark.kind === MarkKind.FAILURE);
  byId("planned-key").hidden = !marks.some((mark) => mark.kind === MarkKind.PLANNED);
  byId("rate").parentElement.hidden = source.runs.every((any) => any.rates.lr.length === 0);
  charts.loss.update({ ...byChoice, isLog, curves: lossCurves(source.runs, run, choices) });
  charts.rate.update({ ...byChoice, curves: rateCurves(source.runs, run, choices) });
  charts.speed.update({ ...byTime, curves: speedCurves(run) });
  charts.traffic.update({ ...byTime, curves: trafficCurves(run) });
}

// ---------------------------------------------------------------- changes

function choose(changes) {
  choices = { ...choices, ...changes };
  show();
  history.replaceState(null, "", fragmentOf(choices));
}

function onZoom(axis, range) {
  const zooms = new Map(choices.zooms);
  if (range === null) zooms.delete(axis);
  else zooms.set(axis, range);
  choose({ zooms });
}

function onToggle(key) {
  choose({ hidden: choices.hidden.symmetricDifference(new Set([key])) });
}

function onAddress() {
  choices = parseChoices(location.hash);
  byId("details").open = choices.showsDetails;
  show();
}

function onSource(next) {
  source = next;
  show();
}

/** Data also gets old while no request ends, as after the computer's sleep. A hidden tab is left to the requests. */
function checkAge() {
  if (!document.hidden) showHealth();
}

for (const button of byId("axes").children) button.addEventListener("click", () => choose({ axis: button.value }));
byId("log").addEventListener("click", () => choose({ isLog: !choices.isLog }));
byId("each").addEventListener("click", () => choose({ showsLearners: !choices.showsLearners }));
byId("reset").addEventListener("click", () => choose({ zooms: new Map() }));
byId("smoothing").addEventListener("input", (event) => choose({ smoothing: event.target.valueAsNumber }));
byId("details").addEventListener("toggle", (event) => choose({ showsDetails: event.target.open }));
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", show);
addEventListener("hashchange", onAddress);
onAddress();

if (!source.isSaved) {
  document.addEventListener("visibilitychange", checkAge);
  setInterval(checkAge, AGE_CHECK_MS);
  poll(onSource);
}
