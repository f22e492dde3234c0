import { useState } from "preact/hooks";
import { type Call, type CallDetails, type Problem, type Step, cancel, isOpen, retry, runNow, usePolled } from "./api";
import { attemptsOf } from "./attempts";
import { clock, duration, exactMoment, tickStep } from "./format";
import { ProblemBox } from "./problem";
import { ProgressBar } from "./progress";

export function CallsPage() {
  const [search, setSearch] = useState("");
  const [state, setState] = useState("");
  return (
    <>
      <h1>Calls</h1>
      <input
        type="search"
        aria-label="Search calls"
        placeholder="Search by function, id, executor or error"
        value={search}
        onInput={(event) => setSearch(event.currentTarget.value)}
      />
      <StateFilter state={state} onChange={setState} />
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
  const { data, problem } = usePolled<{ calls: Call[] }>(
    `api/calls?${new URLSearchParams({ ...wanted, limit: `${limit}` })}`,
  );
  if (problem) return <ProblemBox {...problem} />;
  if (!data) return <Loading />;
  if (!data.calls.length) return <p class="card muted">No recent calls</p>;
  return (
    <div class="card table">
      <table>
        <thead>
          <tr>
            <th>State</th>
            <th>Call</th>
            <th class="wide">Submitted</th>
            <th class="number wide">Queue time</th>
            <th class="wide">Executor</th>
            <th class="number">Run time</th>
          </tr>
        </thead>
        <tbody>
          {data.calls.map((call) => (
            <tr key={call.id} class="linked">
              <td>
                <State of={call.state} />
              </td>
              <td class="name">
                <a href={`#/calls/${encodeURIComponent(call.id)}`}>{call.name}</a>
                {call.arguments && <code class="muted">({call.arguments})</code>}
                <Attempts call={call} />
                {call.progress && <ProgressBar of={call.progress} />}
                {call.error && <small class="red">{call.error}</small>}
              </td>
              <td class="wide">{clock(call.came_at)}</td>
              <td class="number wide">{duration(call.waited_ms)}</td>
              <td class="wide">{call.executor}</td>
              <td class="number">{isOpen(call) ? <CancelButton call={call} /> : duration(call.ran_ms)}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

const SIGNS = { waiting: "◷", running: "▶", done: "✓", failed: "✕", cancelled: "⊘", "handed over": "→" };

export const State = ({ of }: { of: Call["state"] }) => (
  <span class={`state ${of}`}>
    <span aria-hidden="true">{SIGNS[of]}</span> {of}
  </span>
);

/** Nothing during the first attempt, and if it was the only one. */
function Attempts({ call: { state, attempts, next_attempt_at, waits_for } }: { call: Call }) {
  if (waits_for) return <small class="muted">waiting for {waits_for}</small>;
  if (state !== "waiting") return attempts > 1 ? <small class="muted">attempt {attempts}</small> : null;
  const when = next_attempt_at ? `starts at ${clock(next_attempt_at)}` : "is waiting for an executor";
  return attempts > 0 ? <small class="muted">{`attempt ${attempts + 1} ${when}`}</small> : null;
}

export const CancelButton = ({ call }: { call: Pick<Call, "id" | "name"> }) => (
  <OnceButton text="Cancel" of={call.name} act={() => cancel(call.id)} />
);

/** A button that sends one request, and shows its problem. */
export function OnceButton({ text, of, act }: { text: string; of: string; act: () => Promise<unknown> }) {
  const [problem, setProblem] = useState<Problem>();
  const [sent, setSent] = useState(false);
  if (problem) return <small class="red">{problem.detail || problem.title}</small>;
  const onClick = () => {
    setSent(true);
    act().catch(setProblem);
  };
  return (
    <button type="button" disabled={sent} onClick={onClick} aria-label={`${text} ${of}`}>
      {text}
    </button>
  );
}

export function CallPage({ id }: { id: string }) {
  const path = `api/calls/${encodeURIComponent(id)}`;
  const { data: call, problem } = usePolled<CallDetails>(path, (call) => isOpen(call) || call.can_retry);
  const back = (
    <p>
      <a href="#/calls">Calls</a>
    </p>
  );
  if (!call && problem?.status === 404 && attemptsOf(id).length) return [back, <OldCall id={id} />];
  if (!call) return problem ? [back, <ProblemBox {...problem} />] : [back, <Loading />];
  const happened = call.events.filter(({ text }) => !call.why.includes(text));
  // Errors of earlier attempts are only in the timeline.
  const failed = call.error && call.steps.filter((step) => step.error.startsWith(call.error)).at(-1);
  return (
    <>
      {back}
      <header class="title">
        <h1>{call.name}</h1>
        {call.arguments && <code class="muted">({call.arguments})</code>}
        <State of={call.state} />
        <Attempts call={call} />
        {call.can_retry && <OnceButton key={call.came_at} text="Retry" of={call.name} act={() => retry(call.id)} />}
        {call.can_run_now && (
          <OnceButton key={call.attempts} text="Run now" of={call.name} act={() => runNow(call.id)} />
        )}
        {isOpen(call) && <CancelButton call={call} />}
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
      <Timeline call={call} />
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
        {happened.map(({ time, text }) => (
          <li>
            <time>{exactMoment(time)}</time> {text}
          </li>
        ))}
      </ol>
    </>
  );
}

/** What the timeline has of a call that is too old for the recent history. */
function OldCall({ id }: { id: string }) {
  const attempts = attemptsOf(id);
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
              <State of={each.outcome} /> {each.name} ran on {each.executor} for {duration(each.end - each.start)},
              after {duration(each.start - each.ready)} in the queue
            </span>
          </li>
        ))}
      </ol>
    </>
  );
}

/** A bar for each step, on one scale. */
function Timeline({ call }: { call: CallDetails }) {
  const start = (step: Step) => 1000 * (step.began_at - call.came_at);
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
  const took_ms = Math.max(0, Date.now() - 1000 * began_at);
  return { what: call.name, executor: call.executor, began_at, took_ms, error: "", traceback: "" };
}
