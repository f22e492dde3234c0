import type { Live, Release } from "./api";
import { moment } from "./format";
import { PauseButton } from "./pauses";

/** The class that has the color of each state. */
const COLORS = { starting: "running", serving: "done", draining: "waiting", retired: "waiting", failed: "failed" };

/** The releases of all apps, the latest first. Nothing if there are none. */
export function AppTable({ live }: { live: Live }) {
  if (!live.apps.length) return null;
  const sorted = [...live.apps].sort((a, b) => a.app.localeCompare(b.app) || b.number - a.number);
  return (
    <section aria-label="Apps">
      <h2>Apps</h2>
      <div class="card table">
        <table>
          <thead>
            <tr>
              <th>State</th>
              <th>Release</th>
              <th class="number">Executors</th>
              <th class="wide">Created</th>
              <th>
                <span class="hidden">Action</span>
              </th>
            </tr>
          </thead>
          <tbody>
            {sorted.map((release) => (
              <ReleaseRow key={`${release.app} ${release.number}`} live={live} release={release} />
            ))}
          </tbody>
        </table>
      </div>
    </section>
  );
}

const ReleaseRow = ({ live, release }: { live: Live; release: Release }) => (
  <tr>
    <td>
      <span class={`state ${COLORS[release.state]}`}>{release.state}</span>
    </td>
    <td class="name">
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
    </td>
    <td class="number">{release.executors}</td>
    <td class="wide">{moment(release.created_at)}</td>
    <td class="number">{release.state === "serving" && <PauseButton live={live} name={release.app} />}</td>
  </tr>
);
