/** The state of the group, which the page reads each second. */

import type { Live } from "./api";
import { ANSWER_MS, noteServerTime, read, usePolled } from "./connection";

const KEPT_S = 300;

export interface Sample {
  time: number;
  calls: number;
  errors: number;
  p50: number;
  p99: number;
  queue: number;
  oldest: number;
  busy: number;
}

const sample = ({ time, rates, queue, executors }: Live): Sample => ({
  time,
  calls: rates.calls_per_s,
  errors: rates.errors_per_s,
  p50: rates.p50_ms,
  p99: rates.p99_ms,
  queue: queue.calls,
  oldest: queue.oldest_s * 1000,
  busy: executors.filter((each) => each.running.length || each.state === "running").length,
});

let samples: Sample[] = [];

async function readLive(path: string) {
  const live = await read<Live>(path, ANSWER_MS);
  noteServerTime(live.time);
  samples = [...samples.filter(({ time }) => live.time - KEPT_S < time && time < live.time), sample(live)];
  return live;
}

/** A problem means that the page has no connection. */
export function useLive() {
  const { data: live, problem } = usePolled("api/live", { get: readLive, evenIfHidden: true });
  return { live, samples, problem };
}
