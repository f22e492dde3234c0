import { useState } from "preact/hooks";
import { type Counts, type History, usePolled } from "./api";
import { Loading } from "./calls";
import { Chart, type Line } from "./chart";
import { duration, moment, number } from "./format";
import { JobTable } from "./jobs";
import { ProblemBox } from "./problem";

const SPANS = { "1 hour": 60, "12 hours": 720, "24 hours": 1440, "7 days": 10_080 };
const PERIOD_MS = 10_000;

const seconds = (value: number) => duration(1000 * value);

const CHARTS: { title: string; format: (value: number) => string; lines: Line<Counts>[] }[] = [
  { title: "Calls", format: number, lines: [{ of: "calls", color: "blue" }] },
  { title: "Failed calls", format: number, lines: [{ of: "failed", color: "red" }] },
  { title: "Longest wait", format: seconds, lines: [{ of: "longest_wait_s", color: "amber" }] },
];

/** What has happened to the calls of one function, or of all. */
export function HistoryPage({ name }: { name: string }) {
  const [minutes, setMinutes] = useState(SPANS["24 hours"]);
  const query = new URLSearchParams({ minutes: `${minutes}`, function: name });
  const { data, problem } = usePolled<History>(`api/history?${query}`, () => true, PERIOD_MS);
  return (
    <>
      {name && (
        <p>
          <a href="#/history">All functions</a>
        </p>
      )}
      <h1>History{name && ` of ${name}`}</h1>
      <fieldset class="filters" aria-label="Time span">
        {Object.entries(SPANS).map(([text, each]) => (
          <button type="button" aria-pressed={each === minutes} onClick={() => setMinutes(each)}>
            {text}
          </button>
        ))}
      </fieldset>
      {problem ? <ProblemBox {...problem} /> : data ? <Report history={data} name={name} /> : <Loading />}
    </>
  );
}

function Report({ history: { since, step_s, steps, functions }, name }: { history: History; name: string }) {
  const sum = (of: keyof Counts) => steps.reduce((total, step) => total + step[of], 0);
  const whole = {
    calls: sum("calls"),
    failed: sum("failed"),
    longest_wait_s: Math.max(...steps.map((step) => step.longest_wait_s)),
  };
  return (
    <>
      <section class="charts" aria-label="Charts">
        {CHARTS.map((chart) => (
          <Chart key={chart.title} samples={steps} whole={whole} {...chart} />
        ))}
      </section>
      <p class="muted">
        Since {moment(since)}. Each data point covers {number(step_s / 60)} min.
      </p>
      <section aria-label="Functions">
        <h2>Functions</h2>
        {functions.length ? <FunctionTable functions={functions} /> : <p class="card muted">No calls</p>}
      </section>
      <section aria-label="Failed jobs">
        <h2>Failed jobs</h2>
        <JobTable filter={{ state: "failed", function: name, since: `${since}` }} />
      </section>
    </>
  );
}

const FunctionTable = ({ functions }: Pick<History, "functions">) => (
  <div class="card table">
    <table>
      <thead>
        <tr>
          <th>Function</th>
          <th class="number">Calls</th>
          <th class="number">Failed</th>
          <th class="number wide">Retries</th>
          <th class="number wide">Mean wait</th>
          <th class="number wide">Longest wait</th>
        </tr>
      </thead>
      <tbody>
        {functions.map((each) => (
          <tr key={each.name} class="linked">
            <td class="name">
              <a href={`#/history/${encodeURIComponent(each.name)}`}>{each.name}</a>
            </td>
            <td class="number">{number(each.calls)}</td>
            <td class={`number ${each.failed ? "red" : ""}`}>{number(each.failed)}</td>
            <td class="number wide">{number(each.retries)}</td>
            <td class="number wide">{each.calls ? seconds(each.waited_s / each.calls) : "–"}</td>
            <td class="number wide">{seconds(each.longest_wait_s)}</td>
          </tr>
        ))}
      </tbody>
    </table>
  </div>
);
