// Decides which curves and marks a chart has, and which value lies under the pointer. Nothing here touches the DOM.

import { formatCount, formatExactDuration, formatTick } from "format.js";

const TIME_STEPS_S = [0.01, 0.1, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200]
  .concat([1, 2, 5, 10, 20, 50, 100, 1000].map((days) => days * 86400));

/** The x axes, by their keys in the data. */
export const AXES = {
  tokens: { label: "tokens", formatTick, formatValue: formatCount },
  steps: { label: "steps", formatTick, formatValue: formatCount },
  t: {
    label: "time",
    formatTick: formatExactDuration,
    formatValue: (seconds) => formatExactDuration(Number(seconds.toFixed(1))),
    tickSteps: TIME_STEPS_S,
  },
};

/** DOTS are single measurements: they have no value in between. */
export const Style = Object.freeze({ LINE: "line", THIN: "thin", FAINT: "faint", DOTS: "dots" });

const PALETTE = ["#1f7fd1", "#e07b1a", "#149a8c", "#a85fd0", "#d8434f", "#7f8b99", "#c9a227", "#3aa655"];
const GOLDEN_ANGLE = 137.5;
const INK = "--ink";

/** A segment is a gap if it is this many times as long as both its neighbors. */
const GAP_FACTOR = 5;

/**
 * @typedef {object} Curve
 * @property {string} key Stays the same from update to update.
 * @property {string} label
 * @property {string} color A CSS color, or the name of a CSS variable.
 * @property {string} style
 * @property {number[]} xs Strictly rising.
 * @property {Array<?number>} ys A null interrupts the line.
 */

const nameOrder = new Intl.Collator("en", { numeric: true });

/** Return the learners by name, with l2 before l10. */
export function learnersOf(run) {
  return run.learners.toSorted((first, second) => nameOrder.compare(first.name, second.name));
}

function colorOf(index) {
  if (index < PALETTE.length) return PALETTE[index];
  const lightness = index % 2 ? 0.55 : 0.76;
  return `oklch(${lightness} 0.15 ${(index * GOLDEN_ANGLE) % 360})`;
}

/** Return the [x, y] of each point that lies on this axis. */
function pointsOf(columns, key, axis) {
  const points = [];
  for (const [index, x] of columns[axis].entries()) {
    const y = columns[key][index];
    const isNew = points.length === 0 || x > points.at(-1)[0];
    if (x !== null && y !== null && isNew) points.push([x, y]);
  }
  return points;
}

/** An exponential moving average, corrected so that it begins at the first value, and again after each gap. */
function smoothed(curve, weight) {
  let sum = 0;
  let total = 0;
  const ys = curve.ys.map((y) => {
    if (y === null) {
      sum = 0;
      total = 0;
      return null;
    }
    sum = weight * sum + y;
    total = weight * total + 1;
    return sum / total;
  });
  return { ...curve, ys };
}

/** Interrupt a line where its points are missing, as while a learner was offline. */
function withGaps(points) {
  const lengths = points.slice(1).map(([x], index) => x - points[index][0]);
  return points.flatMap((point, index) => {
    const usual = Math.max(lengths[index - 1] ?? 0, lengths[index + 1] ?? 0);
    const isGap = usual > 0 && lengths[index] > GAP_FACTOR * usual;
    return isGap ? [point, [point[0] + lengths[index] / 2, null]] : [point];
  });
}

function curveOf(key, label, color, style, points) {
  const drawn = style === Style.DOTS ? points : withGaps(points);
  return { key, label, color, style, xs: drawn.map(([x]) => x), ys: drawn.map(([, y]) => y) };
}

function lossPoints(columns, choices) {
  return pointsOf(columns, "loss", choices.axis).filter(([, loss]) => !choices.isLog || loss > 0);
}

function curvesOfRun(run, choices, { prefix, color, heldOutColor, showsUnsmoothed }) {
  const points = lossPoints(run.curve, choices);
  const training = curveOf(`${run.name}/training`, `${prefix}training`, color, Style.LINE, points);
  const curves = [smoothed(training, choices.smoothing)];
  if (showsUnsmoothed && choices.smoothing > 0) {
    curves.push(curveOf(`${run.name}/unsmoothed`, `${prefix}unsmoothed`, color, Style.FAINT, points));
  }
  curves.push(curveOf(`${run.name}/held-out`, `${prefix}held-out`, heldOutColor, Style.DOTS, lossPoints(run.evals, choices)));
  return curves;
}

/** A color stands either for a run or for a learner. So the learners of one run replace the other runs. */
export function lossCurves(runs, selected, choices) {
  if (choices.showsLearners) {
    const learners = learnersOf(selected).map((learner, index) => {
      const points = lossPoints(learner.curve, choices);
      const curve = curveOf(`${selected.name}/learner/${learner.name}`, learner.name, colorOf(index), Style.THIN, points);
      return smoothed(curve, choices.smoothing);
    });
    const look = { prefix: "", color: INK, heldOutColor: INK, showsUnsmoothed: false };
    return [...curvesOfRun(selected, choices, look), ...learners];
  }
  if (runs.length === 1) {
    return curvesOfRun(selected, choices, { prefix: "", color: colorOf(0), heldOutColor: INK, showsUnsmoothed: true });
  }
  return runs.flatMap((run, index) => {
    const color = colorOf(index);
    return curvesOfRun(run, choices, { prefix: `${run.name}, `, color, heldOutColor: color, showsUnsmoothed: run === selected });
  });
}

export function rateCurves(runs, selected, choices) {
  const curveOfRun = (run, color) => curveOf(`${run.name}/rate`, run.name, color, Style.LINE, pointsOf(run.rates, "lr", choices.axis));
  if (choices.showsLearners) return [curveOfRun(selected, INK)];
  return runs.map((run, index) => curveOfRun(run, colorOf(index)));
}

export function speedCurves(run) {
  return [curveOf("speed", "all learners", colorOf(0), Style.LINE, pointsOf(run.speed, "all", "t"))];
}

export function trafficCurves(run) {
  return [
    curveOf("received", "from learners", colorOf(0), Style.LINE, pointsOf(run.links, "in", "t")),
    curveOf("sent", "to learners", colorOf(1), Style.LINE, pointsOf(run.links, "out", "t")),
  ];
}

export const MarkKind = Object.freeze({ STAGE: "stage", FAILURE: "failure", PLANNED: "planned" });

/** Return the stages and departures that lie on this axis, from left to right. */
export function marksOf(run, axis) {
  const stages = run.stages.text.map((label, index) => ({ x: run.stages[axis][index], kind: MarkKind.STAGE, label, text: label }));
  const departures = run.departures.text.map((label, index) => {
    const x = run.departures[axis][index];
    if (run.departures.planned[index]) return { x, kind: MarkKind.PLANNED, label, text: `${label} left as planned` };
    return { x, kind: MarkKind.FAILURE, label, text: `${label} failed or went offline` };
  });
  return [...stages, ...departures].filter((mark) => mark.x !== null).toSorted((first, second) => first.x - second.x);
}

/** Return the index of the curve's point for this x, or null if the curve has no value within `reach` of it. */
export function pointAt({ xs, ys, style }, x, reach) {
  const before = xs.findLastIndex((own) => own <= x);
  const neighbors = [before, before + 1].filter((index) => ys[index] != null);
  const distanceOf = (index) => Math.abs(xs[index] - x);
  const [nearest] = neighbors.toSorted((first, second) => distanceOf(first) - distanceOf(second));
  if (nearest === undefined) return null;
  const isOnLine = style !== Style.DOTS && neighbors.length === 2;
  return isOnLine || distanceOf(nearest) <= reach ? nearest : null;
}

/** Combine marks of one kind that lie within `distance` of each other, and count them. They are sorted by `at`. */
export function combineMarks(marks, distance) {
  const combined = [];
  for (const mark of marks) {
    const near = combined.find(({ kind, at }) => kind === mark.kind && mark.at - at <= distance);
    if (near) near.count += 1;
    else combined.push({ ...mark, count: 1 });
  }
  return combined;
}

/** Give each label {left, right} the first row in which it touches no other. Those that fit in no row are left out. */
export function placeLabels(labels, rowCount) {
  const rowEnds = Array(rowCount).fill(-Infinity);
  const placed = [];
  for (const label of labels.toSorted((first, second) => first.left - second.left)) {
    const row = rowEnds.findIndex((end) => end < label.left);
    if (row === -1) continue;
    rowEnds[row] = label.right;
    placed.push({ ...label, row });
  }
  return placed;
}
