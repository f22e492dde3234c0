import { ActionButton } from "./action_button";
import type { Live } from "./api";
import { act } from "./connection";
import { number } from "./format";
import { LiveList } from "./live_list";

/** The name of the pause that holds every job. */
export const ALL_JOBS = "*";

const label = (name: string) => (name === ALL_JOBS ? "all jobs" : name);

export const pauseOf = (live: Live, name: string) => live.pauses?.find((each) => each.name === name);

/** Pauses an app, a function, a DAG, a limit or a queue; resumes it if it is paused. */
export function PauseButton({ live, name }: { live: Live; name: string }) {
  const isPaused = !!pauseOf(live, name);
  const toggle = () => act(isPaused ? "DELETE" : "PUT", `api/pauses/${encodeURIComponent(name)}`);
  return (
    <ActionButton of={label(name)} act={toggle}>
      {isPaused ? "Resume" : "Pause"}
    </ActionButton>
  );
}

/** Nothing if there is no pause. */
export const PauseTable = ({ live }: { live: Live }) => (
  <LiveList
    title="Paused"
    columns={[["Name", "name"], ["Held calls", "number"], ["", "actions"]]}
    rows={live.pauses ?? []}
    keyOf={({ name }) => name}
    cells={({ name, held }) => [label(name), number(held), <PauseButton live={live} name={name} />]}
  />
);

/** The limits, and the Django queues that have none. */
export function LimitTable({ live }: { live: Live }) {
  const rows = [...live.limits];
  const queues = live.apps.flatMap(({ state, queues = [] }) => (state === "serving" ? queues : []));
  for (const name of new Set(queues)) {
    if (!rows.some((row) => row.name === name)) rows.push({ name, use: "no limit", waiting: 0 });
  }
  return (
    <LiveList
      title="Limits"
      columns={[["Limit", "name"], ["In use"], ["Waiting", "number"], ["", "actions"]]}
      rows={rows}
      keyOf={({ name }) => name}
      cells={({ name, use, waiting }) => [name, use, number(waiting), <PauseButton live={live} name={name} />]}
    />
  );
}
