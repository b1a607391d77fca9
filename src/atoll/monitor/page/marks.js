// Draws a run's stages and departures on a chart. Sizes are in CSS pixels.

import { MarkKind, combineMarks, placeLabels } from "curves.js";
import { resolveColor } from "dom.js";

const RADIUS = 4;
const ROW_HEIGHT = 14;
const LABEL_GAP = 4;
const STAGE_ROWS = 3;
const DEPARTURE_ROWS = 2;
const NAME_LENGTH_MAX = 18;
/** More names than this would hide the curve. The pointer still names each mark, and so does a zoom. */
const NAMED_DEPARTURES_MAX = 16;

export function drawMarks(plot, marks, { hasLabels }) {
  const pen = plot.ctx;
  const width = plot.bbox.width / uPlot.pxRatio;
  const height = plot.bbox.height / uPlot.pxRatio;
  const visible = marks.map((mark) => ({ ...mark, at: plot.valToPos(mark.x, "x") })).filter(({ at }) => at >= -1 && at <= width + 1);
  const combined = combineMarks(visible, RADIUS);
  const stages = combined.filter(({ kind }) => kind === MarkKind.STAGE);
  const departures = combined.filter(({ kind }) => kind !== MarkKind.STAGE);

  pen.save();
  pen.translate(plot.bbox.left, plot.bbox.top);
  pen.scale(uPlot.pxRatio, uPlot.pxRatio);
  pen.setLineDash([]);
  pen.font = "12px system-ui";
  pen.textAlign = "left";
  pen.textBaseline = "top";
  for (const mark of visible) drawSymbol(pen, mark, height);
  if (hasLabels) {
    drawLabels(pen, stages, { width, rowCount: STAGE_ROWS, topOf: (row) => row * ROW_HEIGHT });
  }
  if (hasLabels && departures.length <= NAMED_DEPARTURES_MAX) {
    drawLabels(pen, departures, { width, rowCount: DEPARTURE_ROWS, topOf: (row) => height - (row + 2) * ROW_HEIGHT });
  }
  pen.restore();
}

const colorOf = ({ kind }) => resolveColor(kind === MarkKind.FAILURE ? "--bad" : "--soft");

function drawSymbol(pen, mark, height) {
  const x = mark.at;
  const y = height - 2 * RADIUS;
  pen.beginPath();
  if (mark.kind === MarkKind.STAGE) {
    pen.moveTo(x, 0);
    pen.lineTo(x, height);
  } else if (mark.kind === MarkKind.PLANNED) {
    pen.arc(x, y, RADIUS, 0, 2 * Math.PI);
  } else {
    pen.moveTo(x - RADIUS, y - RADIUS);
    pen.lineTo(x + RADIUS, y + RADIUS);
    pen.moveTo(x + RADIUS, y - RADIUS);
    pen.lineTo(x - RADIUS, y + RADIUS);
  }
  pen.lineWidth = mark.kind === MarkKind.FAILURE ? 2 : 1;
  pen.strokeStyle = colorOf(mark);
  pen.stroke();
}

function labelOf({ label, count }) {
  const name = label.length > NAME_LENGTH_MAX ? `${label.slice(0, NAME_LENGTH_MAX - 1)}…` : label;
  return count === 1 ? name : `${name} and ${count - 1} more`;
}

function drawLabels(pen, marks, { width, rowCount, topOf }) {
  const labels = marks.map((mark) => {
    const text = labelOf(mark);
    const textWidth = pen.measureText(text).width;
    const fitsOnRight = mark.at + LABEL_GAP + textWidth <= width;
    const left = fitsOnRight ? mark.at + LABEL_GAP : Math.max(0, mark.at - LABEL_GAP - textWidth);
    return { mark, text, left, right: left + textWidth + LABEL_GAP };
  });
  pen.lineWidth = 3;
  pen.strokeStyle = resolveColor("--card"); // This outline keeps a label legible on a curve.
  for (const { mark, text, left, row } of placeLabels(labels, rowCount)) {
    pen.fillStyle = colorOf(mark);
    pen.strokeText(text, left, topOf(row));
    pen.fillText(text, left, topOf(row));
  }
}
