// The tables and lists of the page.

import { learnersOf } from "curves.js";
import { byId, cloneTemplate, resolveColor, setRows, setSentence, setText, updateChildren, withoutFigures } from "dom.js";
import { formatCount, formatDuration, formatFixed, formatLoss, formatMinute, formatNumber, formatPercent } from "format.js";

/** The colors of the codes in a learner's timeline (page_data.py). Any other cell is a percentage of merges. */
const CELL_COLORS = new Map([
  [-1, "transparent"], [-2, "--offline"], [-3, "--idle"], [-4, "--joining"], [-5, "--training"], [-6, "--owner"], [-7, "--excluded"],
]);
const STATES = { ready: "training", away: "offline", yielded: "used by its owner" };

export function showProblems(run) {
  updateChildren(byId("problems"), run.problems, { keyOf: withoutFigures, create: () => document.createElement("li"), update: setSentence });
}

function heldOutText(run) {
  const loss = formatLoss(run.evaluated);
  return run.evaluated_at === null ? loss : `${loss} at ${formatPercent(run.evaluated_at)} of the run`;
}

function modelTokensText(run) {
  const tokens = formatNumber(run.model_tokens);
  return run.earlier_tokens ? `${tokens} (${formatNumber(run.earlier_tokens)} from before this run)` : tokens;
}

export function showLosses(run) {
  const parts = [`Training ${formatLoss(run.loss)}`];
  if (run.evaluated !== null) parts.push(`held-out ${heldOutText(run)}`);
  parts.push(`tokens in the model ${modelTokensText(run)}`);
  setSentence(byId("losses"), parts.join(" · "));
}

function cellColor(cell) {
  if (CELL_COLORS.has(cell)) return CELL_COLORS.get(cell);
  if (cell >= 75) return "--merged";
  return cell >= 25 ? "--half" : "--few";
}

function drawTimeline(canvas, cells) {
  canvas.width = cells.length; // This also clears the canvas.
  const pen = canvas.getContext("2d");
  for (const [color, indices] of Map.groupBy(cells.keys(), (index) => cellColor(cells[index]))) {
    pen.fillStyle = resolveColor(color);
    for (const index of indices) pen.fillRect(index, 0, 1, 1);
  }
}

function updateLearner(row, learner) {
  const state = STATES[learner.state] ?? learner.state;
  const texts = {
    name: learner.name,
    state: learner.sessions > 1 ? `${state}, back ${learner.sessions - 1}×` : state,
    merged: formatPercent(learner.merged),
    tokens: formatPercent(learner.token_share),
    weight: formatPercent(learner.weight_share),
    agreement: formatFixed(learner.similarity),
    "merge-steps": formatCount(learner.merge_steps),
    speed: formatNumber(learner.tokens_s),
    steps: formatCount(learner.steps),
  };
  for (const [name, text] of Object.entries(texts)) setText(row.querySelector(`.${name}`), text);
  row.classList.toggle("out", !learner.in);
  const canvas = row.querySelector("canvas");
  canvas.title = learner.last ? `newest contribution: ${learner.last}` : "";
  drawTimeline(canvas, learner.cells);
}

export function showLearners(run) {
  updateChildren(byId("learners").tBodies[0], learnersOf(run), {
    keyOf: (learner) => learner.name,
    create: () => cloneTemplate("learner-template"),
    update: updateLearner,
  });
}

export function showEvents(run) {
  const events = run.events.map(([elapsedS, text], index) => ({ elapsedS, text, unixS: run.events_unix_s[index] }));
  updateChildren(byId("events"), events, {
    keyOf: ({ elapsedS, text }) => `${elapsedS} ${text}`,
    create: () => cloneTemplate("event-template"),
    update: (item, { elapsedS, text, unixS }) => {
      setText(item.querySelector("time"), formatMinute(unixS));
      setText(item.querySelector(".elapsed"), formatDuration(elapsedS));
      setSentence(item.querySelector(".text"), text);
    },
  });
}

export function showComparison(runs, nameOf) {
  byId("compared").hidden = runs.length < 2;
  const row = (title, textOf) => [title, ...runs.map(textOf)];
  setRows(byId("compared").querySelector("tbody"), [
    row("", nameOf),
    row("training loss", (run) => formatLoss(run.loss)),
    row("held-out loss", heldOutText),
    row("tokens in the model", modelTokensText),
    row("tokens computed in this run", (run) => formatNumber(run.tokens)),
    row("tokens/s", (run) => formatNumber(run.tokens_s)),
    row("merged", (run) => formatPercent(run.kept)),
    row("learners", (run) => formatCount(run.learners.length)),
    row("time", (run) => formatDuration(run.elapsed_s)),
  ]);
}

export function showDetails(run) {
  updateChildren(byId("detail-tables"), Object.entries(run.details), {
    keyOf: ([title]) => title,
    create: () => cloneTemplate("detail-template"),
    update: (part, [title, rows]) => {
      setText(part.querySelector("h2"), title);
      setRows(part.querySelector("tbody"), rows);
    },
  });
}
