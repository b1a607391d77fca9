// What the user has chosen. No update of the data changes it. The address stores it, so it survives a reload.

import { AXES } from "curves.js";

const DEFAULT_AXIS = "tokens";
const DEFAULT_SMOOTHING = 0.6;
const SMOOTHING_MAX = 0.99;

/**
 * @typedef {object} Choices
 * @property {?string} run Name of the selected run; null for the first.
 * @property {string} axis A key of AXES.
 * @property {number} smoothing
 * @property {boolean} isLog
 * @property {boolean} showsLearners
 * @property {boolean} showsDetails
 * @property {Set<string>} hidden Keys of the curves that are switched off.
 * @property {Map<string, number[]>} zooms The visible range of each axis that is zoomed.
 */

/** Return the choices in an address's fragment. Whatever is missing or invalid gets its default. */
export function parseChoices(fragment) {
  const fields = new URLSearchParams(fragment.replace(/^#/, ""));
  const smoothing = Number.parseFloat(fields.get("smoothing"));
  const zooms = new Map();
  for (const axis of Object.keys(AXES)) {
    const [low, high] = (fields.get(`zoom-${axis}`) ?? "").split("_").map(Number.parseFloat);
    if (Number.isFinite(high - low) && low < high) zooms.set(axis, [low, high]);
  }
  return {
    run: fields.get("run"),
    axis: Object.hasOwn(AXES, fields.get("axis")) ? fields.get("axis") : DEFAULT_AXIS,
    smoothing: smoothing >= 0 && smoothing <= SMOOTHING_MAX ? smoothing : DEFAULT_SMOOTHING,
    isLog: fields.has("log"),
    showsLearners: fields.has("learners"),
    showsDetails: fields.has("details"),
    hidden: new Set(fields.getAll("hide")),
    zooms,
  };
}

export function fragmentOf(choices) {
  const fields = new URLSearchParams();
  if (choices.run !== null) fields.set("run", choices.run);
  if (choices.axis !== DEFAULT_AXIS) fields.set("axis", choices.axis);
  if (choices.smoothing !== DEFAULT_SMOOTHING) fields.set("smoothing", choices.smoothing);
  if (choices.isLog) fields.set("log", 1);
  if (choices.showsLearners) fields.set("learners", 1);
  if (choices.showsDetails) fields.set("details", 1);
  for (const key of choices.hidden) fields.append("hide", key);
  for (const [axis, range] of choices.zooms) fields.set(`zoom-${axis}`, range.join("_"));
  return `#${fields}`;
}

/** The dashboard may have been restarted with other runs, so the chosen one can be missing. */
export function selectedRun(runs, choices) {
  return runs.find((run) => run.name === choices.run) ?? runs[0];
}
