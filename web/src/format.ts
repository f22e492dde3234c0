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

// Making a format is slow, and a list shows hundreds of times each second.
const TIME = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" });
const LATEST_MS = 8.64e15; // a format throws after this

export const clock = (unix_s: number) => TIME.format(Math.min(unix_s * 1000, LATEST_MS));

/** With the date, unless that is today. 0 is no time. */
export function moment(unix_s: number): string {
  if (!unix_s) return "–";
  const date = DAY.format(Math.min(unix_s * 1000, LATEST_MS));
  return date === DAY.format() ? clock(unix_s) : `${date}, ${clock(unix_s)}`;
}

/** With milliseconds. */
export const exactMoment = (unix_s: number) =>
  `${moment(unix_s)}.${String(Math.floor((unix_s % 1) * 1000)).padStart(3, "0")}`;

/** Return a round distance between the marks of a scale, so that a span has fewer than `most` of them. */
export function tickStep(span: number, most: number) {
  const power = 10 ** Math.floor(Math.log10(span / most));
  return power * ([1, 2, 5].find((factor) => span / power / factor < most) ?? 10);
}
