// One chart with its legend. It stores no choices: it reports a zoom or a click, and shows what it is given next.

import { AXES, Style, pointAt } from "curves.js";
import { cloneTemplate, resolveColor, setText, updateChildren } from "dom.js";
import { DASH, formatTick } from "format.js";
import { drawMarks } from "marks.js";

const REACH_PX = 8;
const DRAG_MIN_PX = 5;
const TICK_SPACE_PX = 55;
const TICK_SPACE_PER_DIGIT_PX = 25;
const JOINED_DOTS_MIN = 8; // A line through fewer evaluations would lie far above the true curve.
const LARGE_DOTS_MAX = 40;
const NAMED_MARKS_MAX = 4;
const DIMMED_ALPHA = 0.12;
const NULL_EXPAND = 2; // With this mode of uPlot.join, a gap extends over the points of the other curves.

/** A logarithmic scale that fits the data, and not the nearest powers of ten. */
const LOG_SCALE = { distr: 3, range: (_, low, high) => (low > 0 ? [low / 1.01, high * 1.01] : [1, 10]) };
const LOG_AXIS = { splits: (_, __, low, high) => logTicks(low, high), filter: (_, ticks) => ticks };
const SCALE_FROM_ZERO = { range: (_, __, high) => [0, high > 0 ? 1.05 * high : 1] };

/** Return evenly spread ticks, with just enough digits to differ. */
function logTicks(low, high) {
  const ratio = (high / low) ** 0.2;
  const digits = Math.max(2, 1 + Math.ceil(-Math.log10((ratio - 1) / 2)));
  return [0.5, 1.5, 2.5, 3.5, 4.5].map((power) => Number((low * ratio ** power).toPrecision(digits)));
}

/** The narrower the range, the more digits each tick has. */
function tickSpace(low, high) {
  const extraDigits = Math.log10(Math.max(1, high / (high - low)));
  return TICK_SPACE_PX + TICK_SPACE_PER_DIGIT_PX * extraDigits;
}

function seriesOptions({ color, style, xs }) {
  const stroke = resolveColor(color);
  const line = { stroke, width: 2, points: { show: xs.length === 1, fill: stroke } };
  if (style === Style.THIN) return { ...line, width: 1 };
  if (style === Style.FAINT) return { ...line, width: 1, alpha: 0.3 };
  if (style === Style.LINE) return line;
  const points = { show: true, fill: stroke, size: xs.length > LARGE_DOTS_MAX ? 4 : 9 };
  return { stroke, points, width: xs.length < JOINED_DOTS_MIN ? 0 : 1, dash: [6, 4] };
}

export class Chart {
  #place;
  #options;
  #plot = null;
  /** Everything that uPlot cannot change in an existing plot, as text. */
  #structure = "";
  #content = null;
  #drawnCurves = [];

  /** Options: height, formatValue, startsAtZero, hasMarkLabels, onZoom(axis, range or null) and onToggle(key). */
  constructor(place, options) {
    this.#place = place;
    this.#options = options;
    place.append(cloneTemplate("chart-template"));
    this.#part("plot").style.height = `${options.height}px`;
    new ResizeObserver(() => this.#plot?.setSize(this.#size())).observe(place);
  }

  /** Show curves on an axis. `zoom` is a range or undefined, and `hidden` has the keys of the curves that are off. */
  update({ curves, axis, zoom, hidden, isLog = false, marks = [] }) {
    this.#content = { curves: curves.filter((curve) => curve.xs.length), axis, zoom, hidden, isLog, marks };
    this.#drawnCurves = this.#content.curves.filter((curve) => !hidden.has(curve.key));
    const tables = this.#drawnCurves.map((curve) => [curve.xs, curve.ys]);
    const data = tables.length ? uPlot.join(tables, tables.map(() => [NULL_EXPAND, NULL_EXPAND])) : [[]];
    const series = this.#drawnCurves.map(seriesOptions);
    const structure = JSON.stringify([series, axis, isLog, resolveColor("--line")]);
    if (structure === this.#structure) {
      this.#plot.setData(data);
    } else {
      this.#plot?.destroy();
      this.#plot = new uPlot(this.#plotOptions(series), data, this.#part("plot"));
      this.#structure = structure;
    }
    this.#part("empty").hidden = this.#content.curves.length > 0;
    this.#updateLegend();
  }

  #part(name) {
    return this.#place.querySelector(`.${name}`);
  }

  #size() {
    return { width: this.#place.clientWidth, height: this.#options.height };
  }

  #plotOptions(series) {
    const { axis, isLog } = this.#content;
    const look = { stroke: resolveColor("--soft"), grid: { stroke: resolveColor("--line"), width: 1 }, ticks: { show: false } };
    const xAxis = {
      ...look,
      size: 28,
      incrs: AXES[axis].tickSteps,
      space: (_, __, low, high) => tickSpace(low, high),
      values: (_, ticks) => ticks.map(AXES[axis].formatTick),
    };
    const yAxis = { ...look, ...(isLog ? LOG_AXIS : {}), size: 60, values: (_, ticks) => ticks.map(formatTick) };
    return {
      ...this.#size(),
      series: [{}, ...series],
      scales: { x: { time: false, range: (_, low, high) => this.#xRange(low, high) }, y: this.#yScale() },
      axes: [xAxis, yAxis],
      legend: { show: false },
      cursor: {
        y: false,
        points: { size: 6 },
        drag: { setScale: false },
        bind: { dblclick: () => () => this.#options.onZoom(axis, null) },
        dataIdx: (plot, seriesIndex, nearest) => (seriesIndex === 0 ? nearest : this.#cursorIndex(plot, seriesIndex)),
      },
      hooks: {
        draw: [(plot) => drawMarks(plot, this.#content.marks, { hasLabels: this.#options.hasMarkLabels })],
        setCursor: [() => this.#updateLegend()],
        setSelect: [(plot) => this.#reportZoom(plot)],
      },
    };
  }

  #xRange(low, high) {
    if (this.#content.zoom) return this.#content.zoom;
    if (low == null) return [0, 1];
    const marked = this.#content.marks.map((mark) => mark.x); // A run may have stopped at its last mark.
    return low < high ? [Math.min(low, ...marked), Math.max(high, ...marked)] : [0, 2 * high || 1];
  }

  #yScale() {
    if (this.#content.isLog) return LOG_SCALE;
    return this.#options.startsAtZero ? SCALE_FROM_ZERO : {};
  }

  #reportZoom(plot) {
    const { left, width } = plot.select;
    plot.setSelect({ left: 0, width: 0 }, false);
    if (width < DRAG_MIN_PX) return;
    this.#options.onZoom(this.#content.axis, [plot.posToVal(left, "x"), plot.posToVal(left + width, "x")]);
  }

  /** Return the pointer's x and the distance within which it touches a point; null if it is outside. */
  #pointer(plot) {
    if (!(plot?.cursor.left >= 0)) return null;
    const x = plot.posToVal(plot.cursor.left, "x");
    return { x, reach: plot.posToVal(plot.cursor.left + REACH_PX, "x") - x };
  }

  #cursorIndex(plot, seriesIndex) {
    const curve = this.#drawnCurves[seriesIndex - 1];
    const pointer = this.#pointer(plot);
    const index = curve && pointer ? pointAt(curve, pointer.x, pointer.reach) : null;
    return index === null ? null : plot.valToIdx(curve.xs[index]);
  }

  #updateLegend() {
    const { curves, axis, hidden, marks } = this.#content;
    const pointer = this.#pointer(this.#plot);
    setText(this.#part("axis"), AXES[axis].label);
    setText(this.#part("position"), pointer ? AXES[axis].formatValue(pointer.x) : DASH);
    const touched = marks.filter((mark) => pointer && Math.abs(mark.x - pointer.x) <= pointer.reach);
    const texts = touched.slice(0, NAMED_MARKS_MAX).map((mark) => mark.text);
    if (touched.length > NAMED_MARKS_MAX) texts.push(`and ${touched.length - NAMED_MARKS_MAX} more`);
    setText(this.#part("touched"), texts.join(", "));

    updateChildren(this.#part("curves"), curves, {
      keyOf: (curve) => curve.key,
      create: (curve) => this.#createEntry(curve.key),
      update: (entry, curve) => {
        const index = pointer && !hidden.has(curve.key) ? pointAt(curve, pointer.x, pointer.reach) : null;
        entry.ariaPressed = !hidden.has(curve.key);
        entry.querySelector("i").className = curve.style;
        entry.querySelector("i").style.background = resolveColor(curve.color);
        setText(entry.querySelector(".label"), curve.label);
        setText(entry.querySelector(".value"), index === null ? DASH : this.#options.formatValue(curve.ys[index]));
      },
    });
  }

  #createEntry(key) {
    const entry = cloneTemplate("curve-template");
    entry.addEventListener("click", () => this.#options.onToggle(key));
    entry.addEventListener("pointerenter", () => this.#highlight(key));
    entry.addEventListener("pointerleave", () => this.#highlight(null));
    return entry;
  }

  #highlight(key) {
    const isDrawn = this.#drawnCurves.some((curve) => curve.key === key);
    for (const [index, curve] of this.#drawnCurves.entries()) {
      const isDimmed = isDrawn && curve.key !== key;
      this.#plot.series[index + 1].alpha = isDimmed ? DIMMED_ALPHA : (seriesOptions(curve).alpha ?? 1);
    }
    this.#plot.redraw(false);
  }
}
