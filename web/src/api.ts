/** What the group's web server answers. Times are Unix seconds unless a name ends in `_ms` or `_s`. */

import { act } from "./connection";

/** Of the last 60 seconds. */
export interface Rates {
  calls_per_s: number;
  errors_per_s: number;
  mean_ms: number;
  p50_ms: number;
  p99_ms: number;
}

export interface Executor {
  address: string;
  type: string;
  state: string;
  utilization: number;
  functions: string[];
  running: { function: string; seconds: number }[];
  processes: { pid: number; program: string; memory_bytes: number }[];
}

/** Executors of a kind. */
export interface Supply {
  wanted: number;
  there: number;
  starting: number;
  why: string;
}

export interface FunctionInfo extends Rates {
  name: string;
  signature: string;
  /** False for functions without a public name. */
  is_callable: boolean;
  /** Numbers of calls since the scheduler started. */
  done: number;
  waiting: number;
  failed: number;
}

export interface Dag extends Rates {
  name: string;
  functions: string[];
  links: [string, string][];
  /** Empty unless the DAG was written in Python, and takes a list of arguments. */
  signature: string;
  pinned_on: Record<string, string[]>;
}

export interface Release {
  app: string;
  number: number;
  state: "starting" | "serving" | "draining" | "retired" | "failed";
  created_at: number;
  executors: number;
  modules: string[];
  /** Only their names. */
  variables: string[];
  /** Of Django's tasks. */
  queues?: string[];
  copy_of: number | null;
  error: string;
}

export interface Progress {
  done: number;
  total: number | null;
  text: string;
}

export interface OpenMap {
  function: string;
  done: number;
  /** Unknown for an iterator that has not ended. */
  total: number | null;
  age_s: number;
}

export interface Counts {
  /** Those that have ended. */
  calls: number;
  failed: number;
  retries: number;
  waited_s: number;
  longest_wait_s: number;
}

export interface History {
  since: number;
  step_s: number;
  steps: (Counts & { time: number })[];
  functions: (Counts & { name: string })[];
}

export interface Live {
  time: number;
  group: string;
  /** The `calls` wait for an executor. The `held` ones wait for anything else, and are not only on the disk. */
  queue: { calls: number; oldest_s: number; retrying: number; held: number };
  pauses?: { name: string; held: number }[];
  limits: { name: string; use: string; waiting: number }[];
  /** Those with the most calls. */
  locks: { name: string; first: string; calls: number }[];
  maps: OpenMap[];
  /** Only a group of several members has more than one. */
  members?: { address: string; is_primary: boolean; is_live: boolean; silent_s: number }[];
  results: { machine: string; results: number; bytes: number }[];
  nodes?: {
    node: string;
    cpus: number;
    cpus_in_use: number;
    memory: number;
    memory_in_use: number;
    reserved_for: string;
  }[];
  outliers?: { scope: string; name: string; function: string; reason: string }[];
  caches?: { machine: string; cache_hits: number; cache_misses: number; fetched_bytes: number }[];
  rates: Rates;
  executors: Executor[];
  /** By kind. */
  supply: Record<string, Supply>;
  functions: FunctionInfo[];
  dags: Dag[];
  apps: Release[];
}

export interface Call {
  id: string;
  name: string;
  state: "waiting" | "running" | "done" | "failed" | "cancelled" | "handed over";
  /** A block of a map has several. */
  items: number;
  came_at: number;
  /** In short. Empty until an executor has read them, and if they are hidden. */
  arguments: string;
  waited_ms: number;
  ran_ms: number | null;
  executor: string;
  /** If it waits for a further attempt, that of the last one. */
  error: string;
  /** How many have begun. */
  attempts: number;
  next_attempt_at: number | null;
  /** Other calls, a limit, a lock or a resume; empty for anything else. */
  waits_for: string;
  progress: Progress | null;
}

/** What has ended. */
export interface Step {
  /** "waited", or the function that ran. */
  what: string;
  executor: string;
  began_at: number;
  took_ms: number;
  error: string;
  traceback: string;
}

export interface CallDetails extends Call {
  steps: Step[];
  prints: string[];
  /** Of its error. */
  traceback: string;
  can_retry: boolean;
  can_run_now: boolean;
  /** Why it waits. */
  why: string[];
  events: { time: number; text: string }[];
}

/** A time of 0 means "none". */
export interface Job {
  id: string;
  function: string;
  state: Call["state"];
  attempts: number;
  accepted_at: number;
  due_at: number;
  ended_at: number;
  error: string;
  traceback: string;
  schedule: string;
  progress: Progress | null;
  /** Only a failed job has these two. */
  arguments: string;
  prints: string[];
}

export interface JobPage {
  jobs: Job[];
  next_page: number | null;
  time: number;
}

export interface JobSummary {
  waiting: number;
  running: number;
  failed: number;
  failures: { function: string; error_type: string; count: number; last_at: number; last_error: string }[];
  time: number;
}

export interface Schedule {
  name: string;
  function: string;
  cron: string;
  timezone: string;
  next_at: number;
  last_at: number;
  last_job: string;
  /** How many times made no job, because the one before had not ended. */
  skipped: number;
  skipped_at: number;
}

/** A call that is shown as waiting may have started since. Then it goes on. */
export const cancel = ({ id, state }: Pick<Call, "id" | "state">) =>
  act("DELETE", `calls/${encodeURIComponent(id)}?force=${state !== "waiting"}`);

export const retry = (id: string) => act("POST", `calls/${encodeURIComponent(id)}/retry`);

export const runNow = (id: string) => act("POST", `calls/${encodeURIComponent(id)}/run-now`);

export const runSchedule = (name: string) => act("POST", `api/schedules/${encodeURIComponent(name)}/run-now`);

export const isOpen = (call: Pick<Call, "state">) => call.state === "waiting" || call.state === "running";
