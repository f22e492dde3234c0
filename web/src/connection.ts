/**
 * All requests to the group's web server.
 *
 * The page polls, and holds no stream: a browser has only six connections for all of its tabs.
 */

import { useEffect, useState } from "preact/hooks";

export const PERIOD_MS = 1000;
/** After this time without an answer, the page reports that it has no connection, or that an action has failed. */
export const ANSWER_MS = 8000;
/** A search through many jobs, or a part of the timeline over a slow link, takes longer. */
const READ_MS = 30_000;
/** The server refuses an action that arrives later. That is before the page reports the failure. */
const DEADLINE_MS = ANSWER_MS - 1000;

/** An error as problem details (RFC 9457). Without a response, the status is 0. */
export class Problem extends Error {
  constructor(
    readonly title: string,
    readonly detail = "",
    readonly traceback = "",
    readonly status = 0,
  ) {
    super(title);
  }
}

const noResponse = (detail: string) => (): never => {
  throw new Problem("No response from the group", detail);
};

/** Throws a Problem unless the response is a success. */
async function checked(response: Response) {
  if (response.ok) return response;
  const { title, detail, traceback } = await response.json().catch(() => ({}));
  throw new Problem(title ?? `${response.status} ${response.statusText}`, detail, traceback, response.status);
}

/** Return the JSON at a path. Throws a Problem. */
export async function read<T>(path: string, timeout_ms = READ_MS): Promise<T> {
  const fail = noResponse("Check with `ray-sched status` whether it is still running.");
  // With the cache, tabs that read the same path would wait for each other.
  const response = await fetch(path, { cache: "no-store", signal: AbortSignal.timeout(timeout_ms) }).catch(fail);
  return (await checked(response)).json().catch(fail);
}

let serverAhead_ms = 0;

/** Note a recent time of the server's clock. The clock of this machine may differ. */
export function noteServerTime(unix_s: number) {
  serverAhead_ms = 1000 * unix_s - Date.now();
}

export const serverTime = () => (Date.now() + serverAhead_ms) / 1000;

/**
 * Send a request that changes something. Throws a Problem.
 *
 * It begins soon or never, even if a stalled tunnel delivers it later. If it `isLong`, its answer may take any time.
 */
export async function act(method: string, path: string, { json, isLong }: { json?: string; isLong?: boolean } = {}) {
  const headers = new Headers({ "Ray-Sched-Deadline": `${serverTime() + DEADLINE_MS / 1000}` });
  if (json) headers.set("Content-Type", "application/json");
  const signal = isLong ? null : AbortSignal.timeout(ANSWER_MS);
  const fail = noResponse("No response. Unless the group has begun this already, it will not happen.");
  return checked(await fetch(path, { method, headers, body: json, signal }).catch(fail));
}

export interface Polled<T> {
  /** The latest answer. It stays while there is a problem, and until another source has answered. */
  data?: T;
  /** The source of `data`. */
  source?: string;
  problem?: Problem;
}

interface PollOptions<T> {
  get?: (source: string) => Promise<T>;
  /** Polling ends when this returns false. */
  changes?: (data: T) => boolean;
  period_ms?: number;
  /** Most data is not read while the tab is hidden. */
  evenIfHidden?: boolean;
}

/** Return the data of a source, by default the JSON at that path. It is read again and again. */
export function usePolled<T>(source: string, options: PollOptions<T> = {}): Polled<T> {
  const { get = read<T>, changes = () => true, period_ms = PERIOD_MS, evenIfHidden } = options;
  const [polled, setPolled] = useState<Polled<T>>({});
  useEffect(() => {
    let timer = 0;
    let hasLeft = false;
    const pollIn = (ms: number) => (timer = setTimeout(poll, ms));
    async function poll() {
      if (document.hidden && !evenIfHidden) return pollIn(PERIOD_MS);
      const next: Polled<T> = await get(source).then(
        (data) => ({ data, source }),
        (problem) => ({ problem }),
      );
      if (hasLeft) return;
      setPolled((last) => (next.problem ? { ...last, ...next } : next));
      if (!next.data) pollIn(PERIOD_MS);
      else if (changes(next.data)) pollIn(period_ms);
    }
    poll();
    return () => {
      hasLeft = true;
      clearTimeout(timer);
    };
  }, [source]);
  return polled;
}
