import type { OpenMap, Progress } from "./api";
import { duration, number } from "./format";
import { LiveList } from "./live_list";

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
export const MapTable = ({ maps }: { maps: OpenMap[] }) => (
  <LiveList
    title="Maps"
    columns={[["Function", "name"], ["Finished calls"], ["Running for", "number wide"], ["Time left", "number"]]}
    rows={[...maps.entries()]}
    keyOf={([position, map]) => `${position} ${map.function}`}
    cells={([, { function: name, done, total, age_s }]) => [
      name,
      <ProgressBar of={{ done, total, text: "" }} />,
      duration(1000 * age_s),
      done && total ? `about ${duration((1000 * age_s * (total - done)) / done)}` : "–",
    ]}
  />
);
