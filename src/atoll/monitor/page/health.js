// Decides what the page may claim about a run, given the age of its data. Nothing here touches the DOM or a clock.

import { formatDuration, formatMoment } from "format.js";

/** Twice the longest rest between two reads (REST_MAX_S in page_feed.py). */
const STALE_S = 20;

/** The levels of a headline, worst first, with their marks on a run's button and in the tab. */
const MARKS = { stale: "⚠ stale:", bad: "⚠", busy: "●", saved: "", good: "" };

export const Freshness = Object.freeze({ LIVE: "live", STALE: "stale", SAVED: "saved" });

export function freshnessOf(run, source, nowUnixS) {
  if (source.isSaved) return Freshness.SAVED;
  const hasFailed = source.failure !== null || run.error !== null;
  return hasFailed || nowUnixS - run.readUnixS > STALE_S ? Freshness.STALE : Freshness.LIVE;
}

function staleCause(run, source) {
  if (source.failure !== null) return source.failure;
  if (run.error !== null) return `the run cannot be read (${run.error})`;
  return "no newer data has arrived";
}

/** Return the level and text of the headline, and the run's own verdict if that is no longer the headline. */
export function headlineOf(run, source, nowUnixS) {
  const freshness = freshnessOf(run, source, nowUnixS);
  const moment = formatMoment(run.readUnixS);
  const earlier = `At that time: ${run.verdict}`;
  if (freshness === Freshness.STALE) {
    return { level: "stale", text: `This page has been stale since ${moment}: ${staleCause(run, source)}.`, earlier };
  }
  if (freshness === Freshness.SAVED && run.phase !== "over") {
    const level = run.level === "good" ? "saved" : run.level;
    return { level, text: `This page was saved on ${moment}, before the end of the run.`, earlier };
  }
  return { level: run.level, text: run.verdict, earlier: "" };
}

export function headlineWithoutData(source) {
  if (source.failure === null) return { level: "busy", text: "Reading the run…", earlier: "" };
  return { level: "stale", text: `This page has no data: ${source.failure}.`, earlier: "" };
}

/** The phase, the time left and the standby describe the present, so only live data has them. */
export function progressText(run, freshness) {
  const isLive = freshness === Freshness.LIVE;
  const parts = [];
  if (isLive || run.phase === "over") parts.push(run.phase);
  parts.push(run.position, formatDuration(run.elapsed_s));
  if (isLive && run.left_s !== null) parts.push(`${formatDuration(run.left_s)} left`);
  if (isLive && run.standby !== null) parts.push(run.standby ? "a standby is waiting" : "no standby");
  return parts.join(" · ");
}

export function ageText(run, freshness, nowUnixS) {
  const moment = formatMoment(run.readUnixS);
  if (freshness === Freshness.SAVED) return `saved on ${moment}`;
  if (freshness === Freshness.STALE) return `last updated ${formatDuration(Math.round(nowUnixS - run.readUnixS))} ago`;
  return `updated ${moment}`;
}

export const markedName = (name, level) => `${MARKS[level]} ${name}`.trim();

/** A narrow tab shows only the start of its title, so the worst run comes first, even if it is not selected. */
export function titleOf(selected, runs, levelOf) {
  const rankOf = (run) => Object.keys(MARKS).indexOf(levelOf(run));
  const [worst] = [selected, ...runs].toSorted((first, second) => rankOf(first) - rankOf(second));
  const names = [markedName(selected.name, levelOf(selected))];
  if (worst !== selected && MARKS[levelOf(worst)]) names.unshift(markedName(worst.name, levelOf(worst)));
  return `${names.join(" | ")} – Atoll`;
}
