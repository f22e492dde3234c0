import { useContext } from "preact/hooks";
import { ActionButton } from "./action_button";
import { type Call, type CallDetails, type Live, type Step, cancel, isOpen, retry, runNow } from "./api";
import { type Attempt, attemptsOf, length } from "./attempts";
import { serverTime, usePolled } from "./connection";
import { counted, duration, exactMoment, moment, tickStep } from "./format";
import { IsGone, LiveList } from "./live_list";
import { ProblemBox, ReadProblem } from "./problem";
import { ProgressBar } from "./progress";
import { linkToCall, queryOf, replaceQuery } from "./route";
import { Waiting } from "./waiting";

export function CallsPage({ live, query }: { live: Live; query: URLSearchParams }) {
  const search = query.get("search") ?? "";
  const state = query.get("state") ?? "";
  return (
    <>
      <h1>Calls</h1>
      <input
        type="search"
        aria-label="Search calls"
        placeholder="Search by function, id, executor or error"
        value={search}
        onInput={(event) => replaceQuery({ search: event.currentTarget.value, state })}
      />
      <StateFilter state={state} onChange={(state) => replaceQuery({ search, state })} />
      <Waiting live={live}>This list has the latest calls, and no jobs that wait on the disk.</Waiting>
      <CallTable key={state} search={search} state={state} limit={100} />
    </>
  );
}

export const Loading = () => <p class="card muted">Loading…</p>;

export const StateFilter = ({ state, onChange }: { state: string; onChange: (state: string) => void }) => (
  <fieldset class="filters" aria-label="State">
    {["", "waiting", "running", "done", "failed", "cancelled"].map((each) => (
      <button type="button" aria-pressed={each === state} onClick={() => onChange(each)}>
        {each || "all"}
      </button>
    ))}
  </fieldset>
);

type Wanted = { search?: string; name?: string; state?: string; limit: number };

/** The latest calls, as they come. */
export function CallTable({ limit, ...wanted }: Wanted) {
  const { data, source, problem } = usePolled<{ calls: Call[] }>(
    `api/calls?${queryOf({ ...wanted, limit: `${limit}` })}`,
  );
  return (
    <>
      {problem && <ReadProblem {...problem} />}
      {!data && !problem && <Loading />}
      {data && (
        <LiveList
          key={source}
          classes="linked"
          columns={[
            ["State"],
            ["Call", "name"],
            ["Submitted", "wide"],
            ["Queue time", "number wide"],
            ["Executor", "wide"],
            ["Run time", "actions"],
          ]}
          rows={data.calls}
          keyOf={({ id }) => id}
          cells={(call) => [
            <State of={call.state} />,
            <Description call={call} />,
            moment(call.came_at),
            duration(call.waited_ms),
            call.executor,
            isOpen(call) ? <CancelButton call={call} /> : duration(call.ran_ms),
          ]}
          empty="No recent calls"
        />
      )}
    </>
  );
}

const Description = ({ call }: { call: Call }) => (
  <>
    <a href={linkToCall(call.id)}>{call.name}</a>
    {call.arguments && <code class="muted">({call.arguments})</code>}
    <Block call={call} />
    <Attempts call={call} />
    {call.progress && <ProgressBar of={call.progress} />}
    {call.error && <small class="red">{call.error}</small>}
  </>
);

/** Nothing for a single call. */
const Block = ({ call }: { call: Call }) =>
  call.items > 1 ? <small class="muted">the first of a block of {counted(call.items, "item")}</small> : null;

const SIGNS = { waiting: "◷", running: "▶", done: "✓", failed: "✕", cancelled: "⊘", "handed over": "→" };

export function State({ of }: { of: Call["state"] }) {
  if (useContext(IsGone)) return <span class="state">not listed</span>;
  return (
    <span class={`state ${of}`}>
      <span aria-hidden="true">{SIGNS[of]}</span> {of}
    </span>
  );
}

/** Nothing during the first attempt, and if it was the only one. */
function Attempts({ call: { state, attempts, next_attempt_at, waits_for } }: { call: Call }) {
  if (waits_for) return <small class="muted">waiting for {waits_for}</small>;
  if (state !== "waiting") return attempts > 1 ? <small class="muted">attempt {attempts}</small> : null;
  const when = next_attempt_at ? `starts at ${moment(next_attempt_at)}` : "is waiting for an executor";
  return attempts > 0 ? <small class="muted">{`attempt ${attempts + 1} ${when}`}</small> : null;
}

export const CancelButton = ({ call }: { call: Pick<Call, "id" | "name" | "state"> }) => (
  <ActionButton of={call.name} act={() => cancel(call)}>
    Cancel
  </ActionButton>
);

type ButtonsProps = { call: Pick<Call, "id" | "name" | "state">; canRetry: boolean; canRunNow: boolean };

/** Cancel has a place of its own. If the call ends under the pointer, no other button moves there. */
export const CallButtons = ({ call, canRetry, canRunNow }: ButtonsProps) => (
  <span class="buttons">
    {(canRetry || canRunNow) && (
      <ActionButton key={canRetry} of={call.name} act={() => (canRetry ? retry : runNow)(call.id)}>
        {canRetry ? "Retry" : "Run now"}
      </ActionButton>
    )}
    <span class="cancel">{isOpen(call) && <CancelButton call={call} />}</span>
  </span>
);

export function CallPage({ id }: { id: string }) {
  const path = `api/calls/${encodeURIComponent(id)}`;
  const { data: call, problem } = usePolled<CallDetails>(path, { changes: (call) => isOpen(call) || call.can_retry });
  const attempts = attemptsOf(id);
  const back = (
    <p>
      <a href="#/calls">Calls</a>
    </p>
  );
  if (!call && problem?.status === 404 && attempts.length) return [back, <OldCall id={id} attempts={attempts} />];
  if (!call) return problem ? [back, <ReadProblem {...problem} />] : [back, <Loading />];
  // The executor may have forgotten a slow item of a map, which the timeline still has.
  const given = call.arguments || attempts.at(-1)?.arguments;
  const forgotten = call.ran_ms === null ? attempts.map(stepOf) : [];
  // Errors of earlier attempts are only in the timeline.
  const failed = call.error && call.steps.filter((step) => step.error.startsWith(call.error)).at(-1);
  return (
    <>
      {back}
      <header class="title">
        <h1>{call.name}</h1>
        {given && <code class="muted">({given})</code>}
        <State of={call.state} />
        <Block call={call} />
        <Attempts call={call} />
        <CallButtons call={call} canRetry={call.can_retry} canRunNow={call.can_run_now} />
      </header>
      <p class="muted">
        Call <code>{call.id}</code>
      </p>
      {call.progress && <ProgressBar of={call.progress} />}
      {call.why.length > 0 && (
        <section class="card" aria-label="Why it is waiting">
          <h2>Why it is waiting</h2>
          {call.why.map((text) => (
            <p>{text}</p>
          ))}
        </section>
      )}
      <Timeline call={{ ...call, steps: [...call.steps, ...forgotten] }} />
      {failed ? (
        <ProblemBox
          title={failed.error}
          detail={`in ${failed.what}, on ${failed.executor}`}
          traceback={failed.traceback}
        />
      ) : (
        call.error && <ProblemBox title={call.error} traceback={call.traceback} />
      )}
      {call.prints.length > 0 && (
        <section aria-label="Output">
          <h2>Output</h2>
          <pre class="card prints">{call.prints.join("\n")}</pre>
        </section>
      )}
      <h2>Events</h2>
      <ol class="card events">
        {call.events.map(({ time, text }) => (
          <li>
            <time>{exactMoment(time)}</time> {text}
          </li>
        ))}
      </ol>
    </>
  );
}

/** What the timeline has of a call that is too old for the recent history. */
function OldCall({ id, attempts }: { id: string; attempts: Attempt[] }) {
  return (
    <>
      <h1>{[...new Set(attempts.map((each) => each.name))].join(", ")}</h1>
      <p class="muted">
        Call <code>{id}</code> is no longer in the recent history. The timeline still has its attempts.
      </p>
      <ol class="card events">
        {attempts.map((each) => (
          <li>
            <time>{exactMoment(each.start / 1000)}</time>
            <span>
              <State of={each.outcome} /> {each.name}
              {each.arguments && `(${each.arguments})`} ran on {each.executor} for {duration(length(each))}, after{" "}
              {duration(each.start - each.ready)} in the queue
            </span>
          </li>
        ))}
      </ol>
    </>
  );
}

/** A bar for each step, on one scale. */
function Timeline({ call }: { call: CallDetails }) {
  // A job that was retried has steps from before its latest submission.
  const origin = Math.min(...call.steps.map((step) => step.began_at));
  const start = (step: Step) => 1000 * (step.began_at - origin);
  const end = (step: Step) => start(step) + step.took_ms;
  const steps = call.state === "running" ? [...call.steps, runningStep(call)] : call.steps;
  const total = Math.max(0.001, ...steps.map(end));
  const gap = tickStep(total, 5);
  const ticks = Array.from({ length: Math.floor(total / gap) + 1 }, (_, index) => index * gap);
  const percent = (ms: number) => `${(100 * ms) / total}%`;
  return (
    <section class="card timeline" aria-label="Timeline">
      <div class="scale muted" aria-hidden="true">
        {ticks.map((ms) => (
          <span style={{ left: percent(ms) }}>{duration(ms)}</span>
        ))}
      </div>
      <ol>
        {steps.map((step) => (
          <li>
            <span class="what">
              {step.what === "waited" ? "waited" : <code>{step.what.replace(`${call.name}/`, "")}</code>}{" "}
              <small class="muted">{step.executor}</small>
            </span>
            <span class="track">
              <span
                class={step.what === "waited" ? "waited" : step.error ? "failed" : ""}
                style={{ left: percent(start(step)), width: percent(step.took_ms) }}
              />
            </span>
            <span class="number">{duration(step.took_ms)}</span>
          </li>
        ))}
      </ol>
    </section>
  );
}

/** Return what lasts since the last step ended. */
function runningStep(call: CallDetails): Step {
  const began_at = Math.max(...call.steps.map((step) => step.began_at + step.took_ms / 1000));
  const took_ms = 1000 * Math.max(0, serverTime() - began_at);
  return { what: call.name, executor: call.executor, began_at, took_ms, error: "", traceback: "" };
}

function stepOf(attempt: Attempt): Step {
  const { name: what, executor, start } = attempt;
  return { what, executor, began_at: start / 1000, took_ms: length(attempt), error: "", traceback: "" };
}
