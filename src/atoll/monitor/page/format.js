// Numbers and times as text. A value that is unknown becomes a dash.

export const DASH = "–";
const TIME_UNITS = [["d", 86400], ["h", 3600], ["min", 60]];
const TICK_DIGITS = 12; // Enough for any zoom, and too few for the noise of floating point.

const orDash = (format) => (value) => (value == null ? DASH : format(value));

function withDigits(value, digits) {
  if (value !== 0 && Math.abs(value) < 1e-3) {
    return Number(value.toPrecision(digits)).toExponential();
  }
  const notation = Math.abs(value) >= 1e4 ? "compact" : "standard";
  return value.toLocaleString("en", { notation, maximumSignificantDigits: digits }).replace("K", "k");
}

/** 12.35k, 1.905M or 3e-4. */
export const formatNumber = orDash((value) => withDigits(value, 4));

/** All digits of a round number, so that neighboring ticks differ at any zoom. */
export const formatTick = orDash((value) => withDigits(value, TICK_DIGITS));

export const formatCount = orDash((value) => Math.round(value).toLocaleString("en"));

export const formatFixed = orDash((value) => value.toFixed(2));

export const formatLoss = orDash((value) => {
  const isUsual = Math.abs(value) >= 0.1 && Math.abs(value) < 1000;
  return isUsual ? value.toFixed(4) : withDigits(value, 5);
});

/** Only a whole is 100%. */
export const formatPercent = orDash((share) => {
  if (share >= 1 - 1e-9) return "100%";
  return `${Math.min(99.9, 100 * share).toFixed(1)}%`;
});

function durationParts(seconds) {
  const parts = [];
  let rest = Number(seconds.toFixed(3));
  for (const [unit, size] of TIME_UNITS) {
    parts.push([Math.floor(rest / size), unit]);
    rest %= size;
  }
  parts.push([Number(rest.toFixed(3)), "s"]);
  return parts;
}

function joinParts(parts) {
  const texts = parts.filter(([count]) => count > 0).map(([count, unit]) => `${count} ${unit}`);
  return texts.join(" ") || "0 s";
}

/** 3 d 4 h 30 s. */
export const formatExactDuration = orDash((seconds) => joinParts(durationParts(Math.max(0, seconds))));

/** The two largest units: 3 d 4 h, 12 min 5 s or 0.4 s. */
export const formatDuration = orDash((seconds) => {
  const parts = durationParts(Number(Math.max(0, seconds).toFixed(seconds < 10 ? 1 : 0)));
  const first = parts.findIndex(([count]) => count > 0);
  return joinParts(parts.slice(first, first + 2));
});

const MINUTE = { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
const minuteFormat = new Intl.DateTimeFormat("en", MINUTE);
const momentFormat = new Intl.DateTimeFormat("en", { ...MINUTE, year: "numeric", second: "2-digit", timeZoneName: "short" });

/** Jan 8, 18:14, in the browser's time zone. */
export const formatMinute = orDash((unixS) => minuteFormat.format(1000 * unixS));

/** Jan 8, 2027, 18:14:03 UTC. */
export const formatMoment = (unixS) => momentFormat.format(1000 * unixS);
