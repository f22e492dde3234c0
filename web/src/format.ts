/** Names, numbers and times as people read them. */

/** Return the name of a function or DAG without the hash of its content. */
export const title = (name: string) => name.split("~")[0]!;

export const number = (value: number) =>
  value.toLocaleString("en", { maximumFractionDigits: value < 1 ? 2 : value < 10 ? 1 : 0 });

export function duration(ms: number | null): string {
  if (ms === null) return "–";
  if (ms > 0 && ms < 1) return `${Math.round(ms * 1000)} µs`;
  if (ms < 1000) return `${number(ms)} ms`;
  if (ms < 120_000) return `${number(ms / 1000)} s`;
  if (ms < 7_200_000) return `${number(ms / 60_000)} min`;
  return `${number(ms / 3_600_000)} h`;
}

/** Return a latency, which is 0 if nothing ran. */
export const latency = (ms: number) => duration(ms || null);

export const counted = (count: number, what: string) => `${number(count)} ${what}${count === 1 ? "" : "s"}`;

// Making a format is slow, and a list shows hundreds of times each second.
const CLOCK = { hour: "2-digit", minute: "2-digit", second: "2-digit", timeZoneName: "short" } as const;
const TIME = new Intl.DateTimeFormat("en-GB", CLOCK);
const EXACT_TIME = new Intl.DateTimeFormat("en-GB", { ...CLOCK, fractionalSecondDigits: 3 });
const DAY = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" });
const LATEST_MS = 8.64e15; // a format throws after this

/** Return a time in the browser's zone, with the name of that zone. It has a date unless that is today. 0 is no time. */
export function moment(unix_s: number, time = TIME): string {
  if (!(unix_s > 0)) return "–";
  const ms = Math.min(unix_s * 1000, LATEST_MS);
  return DAY.format(ms) === DAY.format() ? time.format(ms) : `${DAY.format(ms)}, ${time.format(ms)}`;
}

/** With milliseconds. */
export const exactMoment = (unix_s: number) => moment(unix_s, EXACT_TIME);

/** Return a round distance between the marks of a scale, so that a span has fewer than `most` of them. */
export function tickStep(span: number, most: number) {
  const power = 10 ** Math.floor(Math.log10(span / most));
  return power * ([1, 2, 5].find((factor) => span / power / factor < most) ?? 10);
}
