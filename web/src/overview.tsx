import type { Executor, Live } from "./api";
import { AppTable } from "./apps";
import { CallTable } from "./calls";
import { Chart, type Line } from "./chart";
import { FirstFunction } from "./examples";
import { duration, latency, number } from "./format";
import { FailureTable } from "./job_filter";
import { Load } from "./load";
import type { Sample } from "./live";
import { type Column, LiveList } from "./live_list";
import { LimitTable, PauseTable } from "./pauses";
import { MapTable } from "./progress";

const CHARTS: { title: string; format: (value: number) => string; lines: Line<Sample>[] }[] = [
  { title: "Calls per second", format: number, lines: [{ of: "calls", color: "blue" }] },
  {
    title: "Latency, last minute",
    format: latency,
    lines: [
      { of: "p50", color: "blue", label: "p50" },
      { of: "p99", color: "amber", label: "p99" },
    ],
  },
  { title: "Errors per second", format: number, lines: [{ of: "errors", color: "red" }] },
  { title: "Waiting for an executor", format: number, lines: [{ of: "queue", color: "blue" }] },
  { title: "Oldest waiting call", format: duration, lines: [{ of: "oldest", color: "amber" }] },
  { title: "Busy executors", format: number, lines: [{ of: "busy", color: "blue" }] },
];

export function Overview({ live, samples }: { live: Live; samples: Sample[] }) {
  const shown_ms = 1000 * (live.time - samples[0]!.time);
  const isReserved = live.nodes?.some((each) => each.reserved_for);
  return (
    <>
      <h1>
        Overview <small class="muted">{shown_ms >= 60_000 && `last ${duration(shown_ms)}`}</small>
      </h1>
      {live.functions.length === 0 && <FirstFunction group={live.group} />}
      <PauseTable live={live} />
      <section class="charts" aria-label="The last minutes">
        {CHARTS.map((chart) => (
          <Chart key={chart.title} samples={samples} {...chart} />
        ))}
      </section>
      <FailureTable />
      <MapTable maps={live.maps} />
      <section>
        <h2>
          Executors{" "}
          <small class="muted">
            {samples.at(-1)!.busy} of {live.executors.length} busy
          </small>
        </h2>
        {Object.entries(live.supply)
          .filter(([kind, { wanted, starting }]) => wanted || starting || kind !== "GPU")
          .map(([kind, { wanted, there, starting, why }]) => (
            <p key={kind} class="muted">
              {kind}: {wanted} wanted, {there} current, {starting} starting{why && ` (${why})`}
            </p>
          ))}
        {live.executors.length === 0 && (
          <p class="card">No executor is running. Calls wait until one has started.</p>
        )}
        <ul class="tiles">
          {live.executors.map((executor) => (
            <Tile key={executor.address} {...executor} />
          ))}
        </ul>
      </section>
      <Figures
        title="Nodes"
        head={["Node", "CPUs held", "GB held", ...(isReserved ? ["Reserved for"] : [])]}
        rows={(live.nodes ?? []).map((each) => [
          each.node,
          `${each.cpus_in_use} of ${each.cpus}`,
          `${(each.memory_in_use / 1e9).toFixed(1)} of ${(each.memory / 1e9).toFixed(1)}`,
          ...(isReserved ? [each.reserved_for || "–"] : []),
        ])}
      />
      <Figures
        title="Outliers"
        head={["Executor or node", "Function", "Reason"]}
        rows={(live.outliers ?? []).map((each) => [`${each.scope} ${each.name}`, each.function, each.reason])}
      />
      <AppTable live={live} />
      <LimitTable live={live} />
      <Figures
        title="Locks"
        head={["Lock", "First call", "Calls"]}
        rows={live.locks.map(({ name, first, calls }) => [name, first, number(calls)])}
      />
      <Figures
        title="Members"
        head={["Address", "Role", "State"]}
        rows={(live.members?.[1] ? live.members : []).map(({ address, is_primary, is_live, silent_s }) => [
          address,
          is_primary ? "primary" : "joined",
          is_live ? "live" : `unresponsive for ${number(Math.round(silent_s))} s`,
        ])}
      />
      <Figures
        title="Processes"
        head={["Executor", "Process", "Program", "MB"]}
        rows={live.executors.flatMap(({ address, processes }) =>
          processes.map(({ pid, program, memory_bytes }) => [address, `${pid}`, program, number(memory_bytes / 1e6)]),
        )}
      />
      <Figures
        title="Large results"
        head={["Node", "Results", "MB"]}
        rows={live.results.map(({ machine, results, bytes }) => [machine, number(results), number(bytes / 1e6)])}
      />
      <Figures
        title="Node caches"
        head={["Node", "Hits", "Misses", "Fetched MB"]}
        rows={(live.caches ?? []).map(({ machine, cache_hits, cache_misses, fetched_bytes }) => [
          machine,
          ...[cache_hits, cache_misses, fetched_bytes / 1e6].map(number),
        ])}
      />
      <section>
        <h2>
          Recent calls{" "}
          <small class="muted">{live.queue.retrying > 0 && `${live.queue.retrying} waiting for a retry`}</small>
        </h2>
        <CallTable limit={8} />
      </section>
    </>
  );
}

/** Nothing if there are no rows. */
function Figures({ title, head, rows }: { title: string; head: string[]; rows: string[][] }) {
  const isNumeric = (column: number) => column > 0 && rows.every((row) => /^[\d,.]+$/.test(row[column]!));
  const columns = head.map((text, column): Column => [text, isNumeric(column) ? "number" : "text"]);
  return <LiveList title={title} columns={columns} rows={rows} keyOf={(row) => row.slice(0, 2).join()} cells={(row) => row} />;
}

function Tile({ address, type, state, utilization, functions, running }: Executor) {
  return (
    <li class={`card tile ${state}`}>
      <header>
        <strong>{address}</strong>
        <small class="muted">{type}</small>
      </header>
      {running.length === 0 && <p class="muted">{state}</p>}
      {running.slice(0, 3).map((run) => (
        <p class="run">
          <code>{run.function}</code> <span class="muted">{duration(run.seconds * 1000)}</span>
        </p>
      ))}
      {running.length > 3 && <p class="muted">and {running.length - 3} more</p>}
      <Load part={utilization} />
      <small class="muted" title={functions.join(", ")}>
        {functions.length ? `pinned: ${functions.join(", ")}` : "nothing pinned"}
      </small>
    </li>
  );
}
