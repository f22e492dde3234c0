import type { Live, Release } from "./api";
import { moment } from "./format";
import { LiveList } from "./live_list";
import { PauseButton } from "./pauses";

/** The class that has the color of each state. */
const COLORS = { starting: "running", serving: "done", draining: "waiting", retired: "waiting", failed: "failed" };

/** The releases of all apps, the latest first. Nothing if there are none. */
export const AppTable = ({ live }: { live: Live }) => (
  <LiveList
    title="Apps"
    columns={[["State"], ["Release", "name"], ["Executors", "number wide"], ["Created", "wide"], ["", "actions"]]}
    rows={[...live.apps].sort((a, b) => a.app.localeCompare(b.app) || b.number - a.number)}
    keyOf={({ app, number }) => `${app} ${number}`}
    cells={(release) => [
      <span class={`state ${COLORS[release.state]}`}>{release.state}</span>,
      <Description release={release} />,
      release.executors,
      moment(release.created_at),
      release.state === "serving" && <PauseButton live={live} name={release.app} />,
    ]}
  />
);

const Description = ({ release }: { release: Release }) => (
  <>
    <span>
      {release.app} {release.number}
    </span>
    <small class="muted">
      {release.modules.join(", ")}
      {release.copy_of && ` · copy of ${release.copy_of}`}
      {release.variables.length > 0 && ` · variables ${release.variables.join(", ")}`}
    </small>
    {release.error && (
      <details>
        <summary>{release.error.split("\n").at(-1)}</summary>
        <pre>{release.error}</pre>
      </details>
    )}
  </>
);
