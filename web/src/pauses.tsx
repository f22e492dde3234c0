import { type Live, request } from "./api";
import { OnceButton } from "./calls";
import { number } from "./format";

/** The name of the pause that holds every job. */
export const ALL_JOBS = "*";

const label = (name: string) => (name === ALL_JOBS ? "all jobs" : name);

/** Pauses an app, a function, a DAG, a limit or a queue; resumes it if it is paused. */
export function PauseButton({ live, name }: { live: Live; name: string }) {
  const isPaused = (live.pauses ?? []).some((each) => each.name === name);
  const text = isPaused ? "Resume" : "Pause";
  const act = () => request(`api/pauses/${encodeURIComponent(name)}`, { method: isPaused ? "DELETE" : "PUT" });
  return <OnceButton key={text} text={text} of={label(name)} act={act} />;
}

/** Nothing if there is no pause. */
export function PauseTable({ live }: { live: Live }) {
  const rows = (live.pauses ?? []).map(({ name, held }) => ({ name, facts: [number(held)] }));
  return <Pausable live={live} title="Paused" head={["Name", "Held calls"]} rows={rows} />;
}

/** The limits, and the Django queues that have none. */
export function LimitTable({ live }: { live: Live }) {
  const rows = live.limits.map(({ name, use, waiting }) => ({ name, facts: [use, number(waiting)] }));
  const queues = live.apps.flatMap(({ state, queues = [] }) => (state === "serving" ? queues : []));
  for (const name of new Set(queues)) {
    if (!rows.some((row) => row.name === name)) rows.push({ name, facts: ["no limit", "0"] });
  }
  return <Pausable live={live} title="Limits" head={["Limit", "In use", "Waiting"]} rows={rows} />;
}

interface Row {
  name: string;
  facts: string[];
}

function Pausable({ live, title, head, rows }: { live: Live; title: string; head: string[]; rows: Row[] }) {
  if (!rows.length) return null;
  const place = (column: number) => (column === head.length - 1 ? "number" : undefined);
  return (
    <section aria-label={title}>
      <h2>{title}</h2>
      <div class="card table">
        <table>
          <thead>
            <tr>
              {head.map((text, column) => (
                <th class={place(column)}>{text}</th>
              ))}
              <th>
                <span class="hidden">Action</span>
              </th>
            </tr>
          </thead>
          <tbody>
            {rows.map(({ name, facts }) => (
              <tr key={name}>
                {[label(name), ...facts].map((text, column) => (
                  <td class={place(column)}>{text}</td>
                ))}
                <td class="number">
                  <PauseButton live={live} name={name} />
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </section>
  );
}
