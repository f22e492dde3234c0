/** The state of the group, which the server sends each second. */

import { useEffect, useState } from "preact/hooks";
import type { Live } from "./api";

const KEPT_S = 300;
const RETRY_MS = 2000;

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

export function useLive() {
  const [state, setState] = useState<{ live?: Live; samples: Sample[]; connected: boolean }>({
    samples: [],
    connected: true,
  });
  useEffect(() => {
    let source: EventSource;
    const connect = () => {
      source = new EventSource("api/live");
      source.onmessage = ({ data }) => {
        const live: Live = JSON.parse(data);
        setState(({ samples }) => ({
          live,
          samples: [
            ...samples.filter(({ time }) => live.time - KEPT_S < time && time < live.time),
            sample(live),
          ],
          connected: true,
        }));
      };
      source.onerror = () => {
        setState((last) => ({ ...last, connected: false }));
        // The browser connects again by itself, but not after an error status.
        if (source.readyState === EventSource.CLOSED) setTimeout(connect, RETRY_MS);
      };
    };
    connect();
  }, []);
  return state;
}
