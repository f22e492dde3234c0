/** The attempts of the timeline, and what follows from them. Times are Unix milliseconds. */

import { read, usePolled } from "./connection";

const PROGRAM_LENGTH = 16;
const BETWEEN_RUNS_MS = 60_000;

export interface Attempt {
  id: string;
  /** The id of its call. For a step of a DAG, that of the DAG's call. */
  call: string;
  /** Empty for Cloudburst's clients. A program's jobs count as that program. */
  program: string;
  name: string;
  executor: string;
  submitted: number;
  /** From then on, it waited only for an executor. */
  ready: number;
  start: number;
  end: number;
  fetch: number;
  outcome: "done" | "failed" | "cancelled" | "running";
  items: number;
  inputs: string[];
  /** How many executors of its node it holds, including its own. */
  width: number;
  /** In short. Only a slow item of a map has them. */
  arguments: string;
  /** True for a copy from `heldBy`, in the lane of an executor that the attempt holds. */
  isHeld?: boolean;
}

export interface Recorded {
  /** Changes at a restart. */
  epoch: string;
  /** About in the order of their ends. Running ones come last. */
  attempts: Attempt[];
  /** The present ones, and when each has joined, in microseconds. */
  executors: Record<string, number>;
  programs: Record<string, string>;
  dropped: number;
}

/** The first fields of `Attempt` in `ray_sched/observe/timeline.py`. */
type Row = [
  id: string,
  name: string,
  executor: string,
  start_us: number,
  run_us: number,
  outcome: Attempt["outcome"],
  held_us: number,
  queued_us: number,
  fetch_us: number,
  items: number,
  inputs: string[],
  dag_call: string,
  width: number,
  given: string,
];

interface Page extends Omit<Recorded, "attempts"> {
  next: number;
  has_more: boolean;
  kept: number;
  attempts: Row[];
  running: Row[];
}

function attemptOf(row: Row): Attempt {
  const [id, name, executor, start_us, run_us, outcome, held_us, queued_us, fetch_us, items, inputs, dag_call, width, given] =
    row;
  return {
    id,
    call: dag_call || id,
    program: id[PROGRAM_LENGTH] === "-" ? id.slice(0, PROGRAM_LENGTH - 1) : "",
    name: name.replace(/^__main__\./, ""),
    executor,
    submitted: (start_us - queued_us - held_us) / 1000,
    ready: (start_us - queued_us) / 1000,
    start: start_us / 1000,
    end: (start_us + run_us) / 1000,
    fetch: fetch_us / 1000,
    outcome,
    items,
    inputs,
    width,
    arguments: given,
  };
}

/** What was read so far. It outlives the timeline's page, so that a return to it reads only the news. */
let copy = { epoch: "", next: 0, ended: [] as Attempt[], recorded: undefined as Recorded | undefined };

export const attemptsOf = (call: string) => copy.ended.filter((each) => each.call === call);

/** Read the new attempts. The result is the same object as before if nothing has changed. */
async function readNews(path: string): Promise<Recorded> {
  let { epoch, next, ended, recorded } = copy;
  let page: Page;
  for (;;) {
    page = await read<Page>(`${path}?first=${next}`);
    if (page.epoch !== epoch && next) {
      [epoch, next, ended, recorded] = [page.epoch, 0, [], undefined];
      continue;
    }
    [epoch, next] = [page.epoch, page.next];
    if (page.attempts.length) ended = ended.concat(page.attempts.map(attemptOf));
    if (!page.has_more) break;
  }
  if (ended.length > page.kept) ended = ended.slice(ended.length - page.kept);
  const { executors, programs, dropped, running } = page;
  const hasNews = ended !== copy.ended || running.length || recorded?.attempts.length !== ended.length;
  if (recorded?.epoch !== epoch || hasNews || JSON.stringify(executors) !== JSON.stringify(recorded.executors))
    recorded = { epoch, attempts: ended.concat(running.map(attemptOf)), executors, programs, dropped };
  copy = { epoch, next, ended, recorded };
  return recorded;
}

export function useRecorded() {
  const { data = copy.recorded, problem } = usePolled("api/timeline", { get: readNews });
  return { recorded: data, problem };
}

export interface Span {
  from: number;
  to: number;
}

export const nodeOf = (executor: string) => executor.slice(0, executor.lastIndexOf(":"));
export const length = (attempt: Attempt) => attempt.end - attempt.start;
export const sum = <T,>(items: T[], of: (item: T) => number) => items.reduce((total, each) => total + of(each), 0);

export function groupBy<T>(items: Iterable<T>, keyOf: (item: T) => string) {
  const groups = new Map<string, T[]>();
  for (const item of items) {
    const key = keyOf(item);
    const group = groups.get(key);
    if (group) group.push(item);
    else groups.set(key, [item]);
  }
  return groups;
}

export function spanOf(attempts: Attempt[]): Span {
  const from = attempts.reduce((least, each) => Math.min(least, each.start), Infinity);
  return { from, to: attempts.reduce((most, each) => Math.max(most, each.end), from + 0.01) };
}

/** Return the attempts since the last long time without any call. */
export function latestRun(attempts: Attempt[]) {
  let first = attempts.length;
  let began = attempts.at(-1)?.end ?? 0;
  while (first > 0 && attempts[first - 1]!.end > began - BETWEEN_RUNS_MS)
    began = Math.min(began, attempts[--first]!.ready);
  return first ? attempts.slice(first) : attempts;
}

/** Return for how long within a span no attempt ran, and for how long only one did. */
export function quietTimes(attempts: Attempt[], { from, to }: Span): [none: number, one: number] {
  const starts = new Float64Array(attempts.map((each) => Math.max(from, each.start))).sort();
  const ends = new Float64Array(attempts.map((each) => Math.min(to, each.end))).sort();
  const times: [number, number] = [to - (ends.at(-1) ?? from), 0];
  for (let started = 0, ended = 0, now = from; ended < ends.length; ) {
    const running = started - ended;
    const next = started < starts.length && starts[started]! <= ends[ended]! ? starts[started++]! : ends[ended++]!;
    if (running < 2) times[running as 0 | 1] += next - now;
    now = next;
  }
  return times;
}

/** Return for how long an executor had any of these attempts within a span. They are sorted by their starts. */
export function busyTime(attempts: Attempt[], { from, to }: Span) {
  let total = 0;
  let until = from;
  for (const each of attempts) {
    const end = Math.min(each.end, to);
    total += Math.max(0, end - Math.max(each.start, until));
    until = Math.max(until, end);
  }
  return total;
}

/**
 * Return bars for the executors of one node that wide attempts hold besides their own.
 *
 * The scheduler only counts held executors. So any idle ones stand for them.
 */
export function heldBy(attempts: Attempt[], executors: string[]): Attempt[] {
  if (!attempts.some((each) => each.width > 1)) return [];
  const byStart = [...attempts].sort((a, b) => a.start - b.start);
  const times = new Float64Array(new Set(attempts.flatMap(({ start, end }) => [start, end]))).sort();
  const bars: Attempt[] = [];
  const latest = new Map<string, { holder: Attempt; bar: Attempt }>();
  let running: Attempt[] = [];
  let started = 0;
  times.subarray(1).forEach((end, position) => {
    const start = times[position]!;
    while (started < byStart.length && byStart[started]!.start <= start) running.push(byStart[started++]!);
    running = running.filter((each) => each.end > start);
    const busy = groupBy(running, (each) => each.executor);
    const idle = executors.filter((executor) => !busy.has(executor));
    for (const own of busy.values()) {
      const holder = own.reduce((widest, each) => (each.width > widest.width ? each : widest));
      for (const executor of idle.splice(0, holder.width - 1)) {
        const before = latest.get(executor);
        if (before?.holder === holder && before.bar.end === start) before.bar.end = end;
        else {
          bars.push({ ...holder, executor, start, end, fetch: 0, isHeld: true });
          latest.set(executor, { holder, bar: bars.at(-1)! });
        }
      }
    }
  });
  return bars;
}

export function longest(attempts: Attempt[], count: number) {
  const found: Attempt[] = [];
  for (const each of attempts) {
    if (found.length === count && length(each) <= length(found[count - 1]!)) continue;
    found.push(each);
    found.sort((a, b) => length(b) - length(a)).splice(count);
  }
  return found;
}

const quantile = (sorted: Float64Array, part: number) => sorted[Math.floor(sorted.length * part)]!;
const timesPerItem = (attempts: Attempt[]) => new Float64Array(attempts.map((each) => length(each) / each.items)).sort();

/** Return the median run time of one call of each function. */
export function usualTimes(attempts: Attempt[]) {
  const done = attempts.filter((each) => each.outcome === "done");
  return new Map([...groupBy(done, (each) => each.name)].map(([name, own]) => [name, quantile(timesPerItem(own), 0.5)]));
}

const LEAST_COMPARED = 3;
const SHORTEST_COMPARED_MS = 5; // shorter times are mostly those of the network

/**
 * Return how many times as long as on the fastest node the calls of each node take.
 *
 * Functions count by their time. One counts as slower only if that holds for most of its calls, not by chance.
 */
export function slowdowns(attempts: Attempt[]) {
  const sums = new Map<string, { real: number; atBest: number }>();
  const done = attempts.filter((each) => each.outcome === "done");
  for (const own of groupBy(done, (each) => each.name).values()) {
    const nodes = [...groupBy(own, (each) => nodeOf(each.executor))].map(([node, here]) => {
      const times = timesPerItem(here);
      const median = Math.max(quantile(times, 0.5), SHORTEST_COMPARED_MS);
      return { node, here, times, median, isCompared: here.length >= LEAST_COMPARED };
    });
    const [fastest] = nodes.filter((each) => each.isCompared).sort((a, b) => a.median - b.median);
    for (const { node, here, times, median, isCompared } of nodes) {
      const isSlower = fastest && isCompared && quantile(times, 0.25) > quantile(fastest.times, 0.75);
      const time = sum(here, length);
      const { real, atBest } = sums.get(node) ?? { real: 0, atBest: 0 };
      sums.set(node, { real: real + time, atBest: atBest + (isSlower ? (time * fastest.median) / median : time) });
    }
  }
  return new Map([...sums].map(([node, { real, atBest }]) => [node, real / atBest]));
}

/**
 * Return the chain that leads to `last`, the earliest attempt first.
 *
 * Before an attempt stands the input, or its own earlier attempt, that ended last. If there is none, or the call was
 * submitted later, that is the last attempt of its program before it was ready: the program, or a lock, may have
 * waited for that one.
 */
export function chainTo(last: Attempt, attempts: Attempt[]) {
  const own = attempts.filter((each) => each.program === last.program).sort((a, b) => a.end - b.end);
  const chain = [last];
  for (let position = own.lastIndexOf(last) - 1; position >= 0; position--) {
    const next = chain.at(-1)!;
    while (position >= 0 && own[position]!.end > next.ready + 0.001) position--;
    const needed = new Set([next.id, ...next.inputs]);
    const isNeeded = (each: Attempt) => needed.has(each.id) || needed.has(each.call);
    for (let at = position; at >= 0 && own[at]!.end >= next.submitted - 0.001; at--) {
      if (!isNeeded(own[at]!)) continue;
      position = at;
      break;
    }
    if (position >= 0) chain.push(own[position]!);
  }
  return chain.reverse();
}
