// The page's data and its age: embedded in a saved page, or fetched from `atoll dashboard`.

const POLL_MS = 2000;
const TIMEOUT_MS = 8000;

/**
 * @typedef {object} Source
 * @property {object[]} runs The fields of page_data.py, with `name`, `readUnixS` and the `error` of the newest read.
 * @property {boolean} isSaved
 * @property {?string} failure Why the newest request has failed.
 */

export const nowUnixS = () => Date.now() / 1000;

function runsOf(reports, unixS) {
  return reports.map(({ name, age_s, error, data }) => ({ ...data, name, error, readUnixS: unixS - age_s }));
}

export function savedSource({ reports, unix_s }) {
  return { runs: runsOf(reports, unix_s), isSaved: true, failure: null };
}

export const EMPTY_SOURCE = { runs: [], isSaved: false, failure: null };

/** Return the next source. After a failure, it keeps the previous runs. */
async function fetchSource(previous) {
  const askedUnixS = nowUnixS(); // If the answer is delayed, its data must not look newer than it is.
  try {
    const answer = await fetch("data.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!answer.ok) {
      return { ...previous, failure: `the dashboard answers with error ${answer.status}` };
    }
    return { runs: runsOf(await answer.json(), askedUnixS), isSaved: false, failure: null };
  } catch {
    return { ...previous, failure: "the dashboard does not answer" };
  }
}

/** Report a new source again and again. Even a run that is over can be rolled back or extended. */
export async function poll(onSource, previous = EMPTY_SOURCE) {
  const source = await fetchSource(previous);
  setTimeout(poll, POLL_MS, onSource, source);
  onSource(source);
}
