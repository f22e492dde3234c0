/** The page that shows where the time of a run went. */

import { useMemo, useState } from "preact/hooks";
import {
  type Attempt,
  type Recorded,
  type Span,
  busyTime,
  chainTo,
  groupBy,
  heldBy,
  latestRun,
  length,
  longest,
  nodeOf,
  quietTimes,
  slowdowns,
  spanOf,
  sum,
  useRecorded,
  usualTimes,
} from "./attempts";
import { Loading } from "./calls";
import { counted, duration, moment, number } from "./format";
import { KEYS, type Lane, Lanes } from "./lanes";
import { Load } from "./load";
import { ProblemBox } from "./problem";
import { linkToCall } from "./route";

const COLORS = 8;
const LISTED = 4;
const IN_LEGEND = 12;
const SLOW = 1.5;
const NOTABLE = 0.1; // of the visible time

const percent = (part: number) => `${Math.round(100 * part)} %`;
const byName = new Intl.Collator("en", { numeric: true }).compare;

/** A function keeps its colour for as long as the tab is open. */
const colors = new Map<string, number>();
const colorOf = (name: string) => colors.get(name) ?? colors.set(name, colors.size % COLORS).get(name)!;

/** The user's choices. They outlive the page, so that it looks the same after a visit to a call. */
let chosen: { epoch?: string; name: string; program: string; zoom?: Span; hasEarlier?: boolean } = { name: "", program: "" };

export function TimelinePage() {
  const { recorded, problem } = useRecorded();
  if (chosen.epoch !== recorded?.epoch) chosen = { epoch: recorded?.epoch, name: "", program: "" }; // a restart
  const choice = chosen;
  const [, redraw] = useState(chosen);
  const choose = (change: Partial<typeof chosen>) => redraw((chosen = { ...chosen, ...change }));
  const attempts = recorded?.attempts ?? [];
  const ofProgram = useMemo(
    () => attempts.filter((each) => !choice.program || each.program === choice.program),
    [recorded, choice.program],
  );
  const programs = useMemo(() => [...new Set(attempts.map((each) => each.program))].filter(Boolean), [recorded]);
  const latest = useMemo(() => latestRun(ofProgram), [ofProgram]);
  const all = choice.hasEarlier ? ofProgram : latest;
  const names = useMemo(() => timesOf(all).map((each) => each.name), [all]);
  names.forEach(colorOf);
  return (
    <>
      <header class="title">
        <h1>Timeline</h1>
        <Select
          of="programs"
          value={choice.program}
          values={[...programs].reverse()}
          text={(id) => `${recorded?.programs[id] ?? "program"} (${id.slice(0, 6)})`}
          onChange={(program) => choose({ program, zoom: undefined })}
        />
        <Select of="functions" value={choice.name} values={[...names].sort(byName)} onChange={(name) => choose({ name })} />
        <a href="api/timeline/file" download="timeline.json" title="For Perfetto and for ray-sched sim --trace">
          Download
        </a>
        {latest !== ofProgram && (
          <button type="button" onClick={() => choose({ hasEarlier: !choice.hasEarlier, zoom: undefined })}>
            {choice.hasEarlier ? "Hide" : "Show"} earlier runs
          </button>
        )}
        {choice.zoom && (
          <button type="button" onClick={() => choose({ zoom: undefined })}>
            Show all, and follow
          </button>
        )}
      </header>
      {problem && <ProblemBox {...problem} />}
      {!recorded && !problem && <Loading />}
      {recorded && !ofProgram.length && <p class="card muted">No attempts are recorded. Each call that runs appears here.</p>}
      {recorded && ofProgram.length > 0 && (
        <Run recorded={recorded} all={all} {...choice} onZoom={(zoom) => choose({ zoom })} />
      )}
    </>
  );
}

interface SelectProps {
  of: string;
  value: string;
  values: string[];
  text?: (value: string) => string;
  onChange: (value: string) => void;
}

const Select = ({ of, value, values, text = String, onChange }: SelectProps) => (
  <select aria-label={`Filter by ${of}`} value={value} onChange={(event) => onChange(event.currentTarget.value)}>
    <option value="">All {of}</option>
    {[...new Set([...values, value])].filter(Boolean).map((each) => (
      <option key={each} value={each}>
        {text(each)}
      </option>
    ))}
  </select>
);

type BusyLane = Lane & { busy_ms: number };

/** Return the lane of an executor. One that has left has no `joined_us`, and counts only while it had attempts. */
function laneOf(executor: string, attempts: Attempt[], joined_us: number | undefined, span: Span): BusyLane {
  attempts.sort((a, b) => a.start - b.start || a.end - b.end);
  const used = spanOf(attempts);
  const from = Math.max(span.from, Math.min(used.from, (joined_us ?? Infinity) / 1000));
  const present = { from, to: joined_us === undefined ? Math.min(used.to, span.to) : span.to };
  return { executor, attempts, present, busy_ms: busyTime(attempts, span) };
}

const busyShare = (lanes: BusyLane[]) =>
  sum(lanes, (lane) => lane.busy_ms) / (sum(lanes, ({ present }) => present.to - present.from) || 1);

interface RunProps {
  recorded: Recorded;
  /** The attempts of the chosen program. */
  all: Attempt[];
  name: string;
  zoom?: Span;
  onZoom: (span?: Span) => void;
}

/** Everything here is about the attempts within the visible span. */
function Run({ recorded, all, name, zoom, onZoom }: RunProps) {
  const whole = useMemo(() => spanOf(all), [all]);
  const span = zoom ?? whole;
  const { shown, held, nodes, lanes, chain, onChain, usual } = useMemo(() => {
    const shown = all.filter((each) => (!name || each.name === name) && each.end >= span.from && each.start <= span.to);
    const present = Object.keys(recorded.executors);
    const executors = [...new Set([...present, ...shown.map((each) => each.executor)])].sort(byName);
    const ofNode = groupBy(shown, (each) => nodeOf(each.executor));
    const held = [...groupBy(executors, nodeOf)].flatMap(([node, own]) => heldBy(ofNode.get(node) ?? [], own));
    const byExecutor = groupBy(shown.concat(held), (each) => each.executor);
    const lanes = executors
      .map((executor) => laneOf(executor, byExecutor.get(executor) ?? [], recorded.executors[executor], span))
      .filter((lane) => lane.present.from <= span.to);
    const byNode = groupBy(lanes, (lane) => nodeOf(lane.executor));
    const slow = slowdowns(byNode.size > 1 ? shown : []);
    const nodes = [...byNode].map(([node, lanes]) => {
      const isSlow = (slow.get(node) ?? 1) >= SLOW;
      const busy = `${percent(busyShare(lanes))} busy`;
      const text = `${busy}, ${counted(ofNode.get(node)?.length ?? 0, "attempt")}`;
      const slower = `. Calls take ${number(slow.get(node) ?? 1)} times as long as on the fastest node.`;
      return { node, lanes, isSlow, text: isSlow ? text + slower : text };
    });
    const last = shown.reduce((latest, each) => (each.end >= latest!.end ? each : latest), shown[0]);
    const chain = last ? chainTo(last, all).filter((each) => each.end >= span.from) : [];
    return { shown, held, nodes, lanes, chain, onChain: new Set(chain), usual: usualTimes(shown) };
  }, [all, name, span]);
  const functions = useMemo(() => timesOf(shown), [shown]);
  const total = sum(functions, (each) => each.time) || 1;
  const marks = {
    "fetching inputs": shown.some((each) => each.fetch),
    failed: shown.some((each) => each.outcome === "failed"),
    cancelled: shown.some((each) => each.outcome === "cancelled"),
    "held by a call on another executor": held.length > 0,
    idle: true,
    "on the chain": true,
  };

  return (
    <>
      <section class="facts">
        <Busy lanes={lanes} span={span} attempts={shown} held={held} />
        <Longest attempts={shown} all={all} usual={usual} />
        <Chain chain={chain} />
      </section>
      <section class="card" aria-label="Attempts">
        <Lanes nodes={nodes} span={span} origin={whole.from} chain={onChain} colorOf={colorOf} onZoom={onZoom} />
        <ul class="legend" aria-label="Legend">
          {functions.slice(0, IN_LEGEND).map(({ name, time }) => (
            <li key={name}>
              <Swatch of={name} /> {name} <span class="muted">{percent(time / total)}</span>
            </li>
          ))}
          {functions.length > IN_LEGEND && <li class="muted">and {functions.length - IN_LEGEND} more</li>}
          {Object.entries(marks).map(
            ([what, isShown]) =>
              isShown && (
                <li class="muted">
                  <i class={`swatch is-${what.split(" ")[0]}`} /> {what}
                </li>
              ),
          )}
        </ul>
      </section>
      <p class="muted">
        0 s is {moment(whole.from / 1000)}. Drag or Ctrl+scroll to zoom. Click a bar to open its call. {KEYS}
        {recorded.dropped > 0 && <span class="amber"> {counted(recorded.dropped, "older attempt")} dropped.</span>}
      </p>
    </>
  );
}

const Swatch = ({ of }: { of: string }) => <i class="swatch" style={{ background: `var(--series-${colorOf(of)})` }} />;

/** Return the attempts of each function with their total time, the largest first. */
const timesOf = (attempts: Attempt[]) =>
  [...groupBy(attempts, (each) => each.name)]
    .map(([name, own]) => ({ name, own, time: sum(own, length) }))
    .sort((a, b) => b.time - a.time);

function Busy({ lanes, span, attempts, held }: { lanes: BusyLane[]; span: Span; attempts: Attempt[]; held: Attempt[] }) {
  const busy = busyShare(lanes);
  const late = lanes.filter((lane) => lane.present.from - span.from > NOTABLE * (span.to - span.from)).length;
  const failed = attempts.filter((each) => each.outcome === "failed").length;
  const fetching = sum(attempts, (each) => each.fetch) / sum(attempts, length);
  const [none, one] = useMemo(() => quietTimes(attempts.concat(held), span), [attempts]);
  const notable = NOTABLE * (span.to - span.from);
  return (
    <section class="card" aria-label="Busy">
      <h2>Executors were {percent(busy)} busy</h2>
      <Load part={busy} />
      <p>
        {counted(attempts.length, "attempt")} on {counted(lanes.length, "executor")} in {duration(span.to - span.from)}
      </p>
      {lanes.length > 1 && one > notable && <p class="amber">For {duration(one)}, only one call ran at a time</p>}
      {none > notable && <p class="amber">For {duration(none)}, no call ran</p>}
      {late > 0 && <p>{counted(late, "executor")} joined later</p>}
      {fetching >= 0.01 && <p>{percent(fetching)} of their time went into fetching inputs</p>}
      {failed > 0 && <p class="red">{number(failed)} failed</p>}
    </section>
  );
}

const Line = ({ of, note, time }: { of: Attempt; note: string; time: number }) => (
  <li>
    <Swatch of={of.name} />
    <a href={linkToCall(of.call)}>
      {of.name}
      {of.arguments && `(${of.arguments})`}
    </a>
    <small class="muted">{note}</small>
    <span>{duration(time)}</span>
  </li>
);

function Longest({ attempts, all, usual }: { attempts: Attempt[]; all: Attempt[]; usual: Map<string, number> }) {
  // A first call also loads the function, and its imports.
  const isFirst = ({ name, executor, start }: Attempt) =>
    !all.some((other) => other.start < start && other.executor === executor && other.name === name);
  const noteOn = (each: Attempt) => {
    if (each.items > 1) return counted(each.items, "item");
    if (each.outcome !== "done") return each.outcome;
    if (length(each) < SLOW * usual.get(each.name)!) return "";
    return `usually ${duration(usual.get(each.name)!)}${isFirst(each) ? "; its first call on that executor" : ""}`;
  };
  return (
    <section class="card" aria-label="Longest calls">
      <h2>Longest calls</h2>
      <ol>
        {longest(attempts, LISTED).map((each) => (
          <Line of={each} note={noteOn(each)} time={length(each)} />
        ))}
      </ol>
    </section>
  );
}

/** The functions that take most of the chain's time, in the order in which they first appear in it. */
function Chain({ chain }: { chain: Attempt[] }) {
  const functions = timesOf(chain);
  const listed = functions.slice(0, functions.length > LISTED ? LISTED - 1 : LISTED);
  const others = functions.slice(listed.length);
  listed.sort((a, b) => a.own[0]!.start - b.own[0]!.start);
  const queued = sum(chain, (each) => each.start - each.ready);
  const between = sum([...chain.keys()].slice(1), (at) => Math.max(0, chain[at]!.ready - chain[at - 1]!.end));
  return (
    <section class="card" aria-label="Chain">
      <h2>The chain that ended last</h2>
      <ol>
        {listed.map(({ own, time }) => (
          <Line of={longest(own, 1)[0]!} note={own.length > 1 ? counted(own.length, "call") : ""} time={time} />
        ))}
        {others.length > 0 && (
          <li>
            {counted(others.length, "other function")} <span>{duration(sum(others, (each) => each.time))}</span>
          </li>
        )}
        <li class="muted">
          waiting for an executor <span>{duration(queued)}</span>
        </li>
        <li class="muted">
          between calls <span>{duration(between)}</span>
        </li>
      </ol>
    </section>
  );
}
