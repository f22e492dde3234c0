import type { OpenMap, Progress } from "./api";
import { duration, number } from "./format";

/** A bar and its numbers. Without a total, only the numbers. */
export function ProgressBar({ of: { done, total, text } }: { of: Progress }) {
  const amount = total === null ? number(done) : `${number(done)} of ${number(total)}`;
  return (
    <small class="progress">
      {!!total && <progress value={done} max={total} aria-label="Progress" />}
      <span>{text ? `${amount}: ${text}` : amount}</span>
    </small>
  );
}

/** Nothing if no map is open. */
export function MapTable({ maps }: { maps: OpenMap[] }) {
  if (!maps.length) return null;
  return (
    <section aria-label="Maps">
      <h2>Maps</h2>
      <div class="card table">
        <table>
          <thead>
            <tr>
              <th>Function</th>
              <th>Finished calls</th>
              <th class="number wide">Running for</th>
              <th class="number">Time left</th>
            </tr>
          </thead>
          <tbody>
            {maps.map(({ function: name, done, total, age_s }) => (
              <tr>
                <td class="name">
                  <span>{name}</span>
                </td>
                <td>
                  <ProgressBar of={{ done, total, text: "" }} />
                </td>
                <td class="number wide">{duration(1000 * age_s)}</td>
                <td class="number">{done && total ? `about ${duration((1000 * age_s * (total - done)) / done)}` : "–"}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </section>
  );
}
