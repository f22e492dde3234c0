/** The filter of the list of jobs, which is part of the URL, and what acts on all jobs that match it. */

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ActionButton } from "./action_button";
import type { JobSummary } from "./api";
import { StateFilter } from "./calls";
import { type Problem, act, read, usePolled } from "./connection";
import { counted, moment, number } from "./format";
import { LiveList } from "./live_list";
import { ProblemBox } from "./problem";
import { queryOf } from "./route";

const LABELS = { state: "State", function: "Function", error_type: "Error type", search: "Text", since: "Since" };
const NAMES = Object.keys(LABELS) as (keyof typeof LABELS)[];
const SUMMARY_MS = 3000;
const SHOWN_FAILURES = 8;

export type Filter = Partial<Record<keyof typeof LABELS, string>>;

export const filterIn = (query: URLSearchParams): Filter =>
  Object.fromEntries(NAMES.map((name) => [name, query.get(name) ?? ""]));

export const linkTo = (filter: Filter, page = "") => `#/jobs?${queryOf({ ...filter, page })}`;

const summaryPath = (filter: Filter) => `api/jobs/summary?${queryOf(filter)}`;
const useSummary = (filter: Filter) => usePolled<JobSummary>(summaryPath(filter), { period_ms: SUMMARY_MS }).data;
const jobs = (count: number) => counted(count, "job");
const described = (filter: Filter, name: keyof Filter) =>
  `${LABELS[name]}: ${name === "since" ? moment(Number(filter.since)) : filter[name]}`;

/** The failed jobs by function and type of error. Nothing if there are none. */
export function FailureTable() {
  const summary = useSummary({ state: "failed" });
  const [showsAll, setShowsAll] = useState(false);
  const failures = summary?.failures ?? [];
  const shown = showsAll ? failures : failures.slice(0, SHOWN_FAILURES);
  return (
    <>
      <LiveList
        title="Failed jobs"
        note={<a href={linkTo({ state: "failed" })}>{number(summary?.failed ?? 0)} in total</a>}
        classes="linked"
        columns={[["Function and latest error of each type", "name whole"], ["Latest", "wide"], ["Count", "number"]]}
        rows={shown}
        keyOf={(each) => `${each.function} ${each.error_type}`}
        cells={({ function: name, error_type, count, last_at, last_error }) => [
          <>
            <a href={linkTo({ state: "failed", function: name, error_type })}>{name}</a>
            <small class="red">{last_error}</small>
          </>,
          moment(last_at),
          number(count),
        ]}
      />
      {shown.length < failures.length && (
        <p>
          <button type="button" onClick={() => setShowsAll(true)}>
            Show {failures.length - shown.length} more
          </button>
        </p>
      )}
    </>
  );
}

export function FilterForm({ filter, functions }: { filter: Filter; functions: string[] }) {
  const [typed, setTyped] = useState<Filter>({});
  useLayoutEffect(() => setTyped({}), [queryOf(filter)]);
  const apply = (change: Filter = {}) => {
    const trimmed = Object.fromEntries(Object.entries(typed).map(([name, text]) => [name, text.trim()]));
    location.hash = linkTo({ ...filter, ...trimmed, ...change });
  };
  const field = (name: keyof Filter) => ({
    value: typed[name] ?? filter[name],
    onInput: ({ currentTarget: { value } }: { currentTarget: HTMLInputElement }) =>
      setTyped((last) => ({ ...last, [name]: value })),
  });
  const onSubmit = (event: Event) => {
    event.preventDefault();
    apply();
  };
  // A button must not act on another filter than the one that the fields show.
  const isApplied = NAMES.every((name) => (typed[name]?.trim() ?? filter[name]) === filter[name]);
  return (
    <>
      <form class="row" role="search" onSubmit={onSubmit}>
        <input type="search" aria-label="Text" placeholder="Id, key, error or arguments" {...field("search")} />
        <input aria-label="Function" placeholder="Function" list="functions" {...field("function")} />
        <datalist id="functions">
          {functions.map((name) => (
            <option key={name} value={name} />
          ))}
        </datalist>
        <button class="main">Search</button>
      </form>
      <p class="muted">
        Only failed jobs and jobs that are being retried have recorded arguments. Find any other job by its whole id
        or idempotency key.
      </p>
      <div class="row">
        <StateFilter state={filter.state ?? ""} onChange={(state) => apply({ state })} />
        {(["error_type", "since"] as const).map(
          (name) =>
            filter[name] && (
              <button type="button" class="blue" title="Remove this filter" onClick={() => apply({ [name]: "" })}>
                {described(filter, name)} ✕
              </button>
            ),
        )}
      </div>
      <BulkActions key={queryOf(filter)} filter={filter} isEnabled={isApplied} />
    </>
  );
}

const ACTIONS = [
  {
    verb: "Retry",
    doing: "Retrying",
    done: "Requeued",
    path: (query: string) => `api/jobs/retry?${query}`,
    count: (summary: JobSummary) => summary.failed,
    effect: () => "Each failed job runs again, with all its retries.",
  },
  {
    verb: "Cancel",
    doing: "Cancelling",
    done: "Cancelled",
    path: (query: string, count: number) => `api/jobs/cancel?${query}&count=${count}`,
    count: (summary: JobSummary) => summary.waiting + summary.running,
    effect: ({ waiting, running }: JobSummary) =>
      `${number(waiting)} waiting, ${number(running)} running. A cancelled job cannot be retried.`,
  },
];

interface Question {
  action: (typeof ACTIONS)[number];
  summary: JobSummary;
}

function BulkActions({ filter, isEnabled }: { filter: Filter; isEnabled: boolean }) {
  const summary = useSummary(filter);
  const [question, setQuestion] = useState<Question>();
  const [outcome, setOutcome] = useState<{ isBusy?: boolean; text?: string; problem?: Problem }>({});
  const fail = (problem: Problem) => setOutcome({ problem });
  const ask = async (action: Question["action"]) =>
    setQuestion({ action, summary: await read<JobSummary>(summaryPath(filter)) });
  const carryOut = async ({ action, summary }: Question) => {
    setOutcome({ isBusy: true, text: `${action.doing} ${jobs(action.count(summary))}…` });
    const query = queryOf({ ...filter, until: `${summary.time}` }); // later jobs were not counted
    try {
      const response = await act("POST", action.path(query, action.count(summary)), { isLong: true });
      setOutcome({ text: `${action.done} ${jobs((await response.json()).count)}.` });
    } catch (problem) {
      if ((problem as Problem).status !== 409) throw problem;
      setOutcome({ text: "More jobs match now, so none was cancelled." });
      await ask(action);
    }
  };
  const states = (["failed", "waiting", "running"] as const).filter((state) => summary?.[state]);
  return (
    <>
      <div class="row">
        {ACTIONS.map((action) => (
          <ActionButton
            isEnabled={isEnabled && !outcome.isBusy && !!summary && action.count(summary) > 0}
            act={() => ask(action)}
          >
            {action.verb} all…
          </ActionButton>
        ))}
        <span class="muted">{states.map((state) => `${number(summary![state])} ${state}`).join(", ")}</span>
        <strong aria-live="polite">{outcome.text}</strong>
      </div>
      {outcome.problem && <ProblemBox {...outcome.problem} />}
      {question && (
        <Confirmation
          {...question}
          filter={filter}
          onConfirm={() => carryOut(question).catch(fail)}
          onClose={() => setQuestion(undefined)}
        />
      )}
    </>
  );
}

type ConfirmationProps = Question & { filter: Filter; onConfirm: () => void; onClose: () => void };

function Confirmation({ action, summary, filter, onConfirm, onClose }: ConfirmationProps) {
  const dialog = useRef<HTMLDialogElement>(null);
  useEffect(() => dialog.current!.showModal(), []);
  const text = `${action.verb} ${jobs(action.count(summary))}`;
  const parts = NAMES.filter((name) => filter[name]).map((name) => described(filter, name));
  return (
    <dialog ref={dialog} aria-labelledby="question" onClose={onClose}>
      <form method="dialog">
        <h2 id="question">{text}?</h2>
        <p class="prints">{parts.join("\n") || "No filter is set."}</p>
        <p>{action.effect(summary)}</p>
        <button>Back</button>{" "}
        <button class={action.verb === "Cancel" ? "danger" : "main"} onClick={onConfirm}>
          {text}
        </button>
      </form>
    </dialog>
  );
}
