import { useRef, useState } from "preact/hooks";
import type { Dag, Live, Rates } from "./api";
import { CallForm } from "./call_form";
import { CallTable } from "./calls";
import { type Problem, act } from "./connection";
import { FirstDag, FirstFunction } from "./examples";
import { latency, number, title } from "./format";
import { DagGraph } from "./graph";
import { LiveList } from "./live_list";
import { PauseButton, PauseTable, pauseOf } from "./pauses";
import { Errors, ProblemBox } from "./problem";
import { Waiting } from "./waiting";

export function FunctionsPage({ live }: { live: Live }) {
  return (
    <>
      <header class="title">
        <h1>Functions</h1>
        <a href="docs">HTTP API</a>
      </header>
      <PauseTable live={live} />
      <Waiting live={live}>The column Queued has only the calls that wait for an executor.</Waiting>
      {live.functions.length ? <FunctionTable live={live} /> : <FirstFunction group={live.group} />}
      <h2>DAGs</h2>
      {live.dags.length === 0 && <FirstDag group={live.group} />}
      {live.dags.map((dag) => (
        <section key={dag.name} class="card">
          <header class="title">
            <h3>
              <a href={`#/dags/${encodeURIComponent(dag.name)}`}>{title(dag.name)}</a>
            </h3>
            <RatesLine {...dag} time="latency" />
          </header>
          <DagGraph dag={dag} functions={live.functions} />
        </section>
      ))}
    </>
  );
}

const FunctionTable = ({ live }: { live: Live }) => (
  <LiveList
    classes="linked"
    columns={[
      ["Function", "name"],
      ["Done", "number"],
      ["Queued", "number"],
      ["Failed runs", "number"],
      ["Calls/s", "number wide"],
      ["Errors/s", "number wide"],
      ["Run p50", "number wide"],
      ["Run p99", "number wide"],
    ]}
    rows={live.functions}
    keyOf={({ name }) => name}
    cells={({ name, signature, done, waiting, failed, ...rates }) => [
      <>
        <a href={`#/functions/${encodeURIComponent(name)}`}>{name}</a>
        <Paused live={live} name={name} />
        <code class="muted">{signature}</code>
      </>,
      number(done),
      number(waiting),
      <Errors count={failed} />,
      number(rates.calls_per_s),
      <Errors count={rates.errors_per_s} />,
      latency(rates.p50_ms),
      latency(rates.p99_ms),
    ]}
  />
);

/** Nothing unless the function is paused. */
function Paused({ live, name }: { live: Live; name: string }) {
  const pause = pauseOf(live, name);
  return pause ? <small class="amber">paused, {number(pause.held)} held</small> : null;
}

const RatesLine = ({ calls_per_s, errors_per_s, p50_ms, p99_ms, time }: Rates & { time: string }) => (
  <p class="muted">
    {number(calls_per_s)} calls/s · {time} in the last minute: p50 {latency(p50_ms)} · p99 {latency(p99_ms)}
    {errors_per_s > 0 && <span class="red"> · {number(errors_per_s)} errors/s</span>}
  </p>
);

export function FunctionPage({ live, name }: { live: Live; name: string }) {
  const found = live.functions.find((each) => each.name === name);
  if (!found) return <Missing what="function" name={name} />;
  return (
    <>
      <p>
        <a href="#/functions">Functions</a>
      </p>
      <header class="title">
        <h1>{name}</h1>
        <code class="muted">{found.signature}</code>
        <Paused live={live} name={name} />
        <PauseButton live={live} name={name} />
      </header>
      <RatesLine {...found} time="run time" />
      {found.is_callable ? (
        <CallForm
          path={`functions/${encodeURIComponent(name)}`}
          hint="as JSON: an array, or an object with the parameter names"
          example={exampleArguments(found.signature)}
        />
      ) : (
        <p class="card">
          This function is private to its program. Register it with a name to call it from here:{" "}
          <code>client.function(f, name="…")</code>
        </p>
      )}
      <h2>Recent calls</h2>
      <Waiting live={live}>These numbers are those of all functions.</Waiting>
      <CallTable name={name} limit={10} />
    </>
  );
}

export function DagPage({ live, name }: { live: Live; name: string }) {
  const dag = live.dags.find((each) => each.name === name);
  if (!dag) return <Missing what="DAG" name={name} />;
  const first = dag.functions.filter((each) => !dag.links.some(([, to]) => to === each));
  const signature = (each: string) => live.functions.find(({ name }) => name === each)?.signature ?? "()";
  return (
    <>
      <p>
        <a href="#/functions">Functions</a>
      </p>
      <header class="title">
        <h1>{title(name)}</h1>
        {dag.signature && <code class="muted">{dag.signature}</code>}
        <RatesLine {...dag} time="latency" />
        <PauseButton live={live} name={title(name)} />
        <DeleteButton dag={dag} />
      </header>
      <section class="card">
        <DagGraph dag={dag} functions={live.functions} />
      </section>
      <CallForm
        path={`dags/${encodeURIComponent(name)}`}
        hint={dag.signature ? "as JSON: an array" : "as JSON: an array for each function that takes arguments"}
        example={
          dag.signature
            ? exampleArguments(dag.signature)
            : Object.fromEntries(first.map((each) => [each, exampleArguments(signature(each))]))
        }
      />
      <h2>Recent calls</h2>
      <CallTable name={title(name)} limit={10} />
    </>
  );
}

const Missing = ({ what, name }: { what: string; name: string }) => (
  <>
    <h1>{name}</h1>
    <p class="card">
      The group has no {what} with this name. <a href="#/functions">See all functions</a>
    </p>
  </>
);

function DeleteButton({ dag }: { dag: Dag }) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [problem, setProblem] = useState<Problem>();
  const remove = () =>
    act("DELETE", `dags/${encodeURIComponent(dag.name)}`).then(() => {
      location.hash = "#/functions";
    }, setProblem);
  return (
    <>
      <button type="button" onClick={() => dialog.current!.showModal()}>
        Delete…
      </button>
      {problem && <ProblemBox {...problem} />}
      <dialog ref={dialog} aria-labelledby="question">
        <form method="dialog">
          <h2 id="question">Delete {title(dag.name)}?</h2>
          <p>Programs can no longer call it. Its functions are not deleted.</p>
          <button>Cancel</button>{" "}
          <button class="danger" onClick={remove}>
            Delete
          </button>
        </form>
      </dialog>
    </>
  );
}

const EXAMPLES: Record<string, unknown> = { float: 1.5, str: "some text", bool: true, list: [], dict: {} };

/** Return arguments for a signature as Python writes it, for example [1] for `(x: int, by: str = "") -> int`. */
function exampleArguments(signature: string): unknown[] {
  return signature
    .slice(1, signature.lastIndexOf(")"))
    .split(/,(?![^([{]*[)\]}])/)
    .map((parameter) => parameter.trim())
    .filter((parameter) => /^\w/.test(parameter) && !parameter.includes("="))
    .map((parameter) => EXAMPLES[/: (\w+)/.exec(parameter)?.[1] ?? ""] ?? 1);
}
