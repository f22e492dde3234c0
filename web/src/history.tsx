import type { Counts, History } from "./api";
import { Loading } from "./calls";
import { Chart, type Line } from "./chart";
import { usePolled } from "./connection";
import { duration, moment, number } from "./format";
import { JobTable } from "./jobs";
import { LiveList } from "./live_list";
import { Errors, ReadProblem } from "./problem";
import { queryOf, replaceQuery } from "./route";

const SPANS = { "1 hour": "60", "12 hours": "720", "24 hours": "1440", "7 days": "10080" };
const PERIOD_MS = 10_000;

const seconds = (value: number) => duration(1000 * value);

const CHARTS: { title: string; format: (value: number) => string; lines: Line<Counts>[] }[] = [
  { title: "Calls", format: number, lines: [{ of: "calls", color: "blue" }] },
  { title: "Failed calls", format: number, lines: [{ of: "failed", color: "red" }] },
  { title: "Longest wait", format: seconds, lines: [{ of: "longest_wait_s", color: "amber" }] },
];

/** What has happened to the calls of one function, or of all. */
export function HistoryPage({ name, query }: { name: string; query: URLSearchParams }) {
  const minutes = query.get("minutes") ?? SPANS["24 hours"];
  const path = `api/history?${queryOf({ minutes, function: name })}`;
  const { data, source, problem } = usePolled<History>(path, { period_ms: PERIOD_MS });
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
          <button type="button" aria-pressed={each === minutes} onClick={() => replaceQuery({ minutes: each })}>
            {text}
          </button>
        ))}
      </fieldset>
      {problem && <ReadProblem {...problem} />}
      {data && source === path ? <Report history={data} name={name} /> : !problem && <Loading />}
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
        <FunctionTable functions={functions} />
      </section>
      <section aria-label="Failed jobs">
        <h2>Failed jobs</h2>
        <JobTable filter={{ state: "failed", function: name, since: `${since}` }} />
      </section>
    </>
  );
}

const FunctionTable = ({ functions }: Pick<History, "functions">) => (
  <LiveList
    classes="linked"
    columns={[
      ["Function", "name"],
      ["Calls", "number"],
      ["Failed", "number"],
      ["Retries", "number wide"],
      ["Mean wait", "number wide"],
      ["Longest wait", "number wide"],
    ]}
    rows={functions}
    keyOf={({ name }) => name}
    cells={(each) => [
      <a href={`#/history/${encodeURIComponent(each.name)}`}>{each.name}</a>,
      number(each.calls),
      <Errors count={each.failed} />,
      number(each.retries),
      each.calls ? seconds(each.waited_s / each.calls) : "–",
      seconds(each.longest_wait_s),
    ]}
    empty="No calls"
  />
);
