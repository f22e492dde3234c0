/** The picture of the timeline: a lane for each executor, on a canvas, because it may have 100,000 bars. */

import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { type Attempt, type Span, length } from "./attempts";
import { duration, number, tickStep } from "./format";
import { linkToCall } from "./route";

const SCALE_HEIGHT = 24;
const NODE_HEIGHT = 26;
const GAP = 3;
const MAX_ROWS = 6;
const MAX_PIXELS = 16_000; // a higher canvas stays empty in some browsers
const SHORTEST_SPAN_MS = 0.05;
const CLICK_PIXELS = 3;

export const KEYS = "Keys: + and − zoom, ← and → move, Escape shows all, ↓ and ↑ select a bar, and Enter opens it.";

export interface Lane {
  executor: string;
  /** When the executor was in the group. */
  present: Span;
  /** Sorted by their starts. */
  attempts: Attempt[];
}

export interface NodeLanes {
  node: string;
  /** What to say about it. */
  text: string;
  isSlow: boolean;
  lanes: Lane[];
}

interface Props {
  nodes: NodeLanes[];
  span: Span;
  /** The time that the scale calls 0. */
  origin: number;
  chain: Set<Attempt>;
  colorOf: (name: string) => number;
  onZoom: (span?: Span) => void;
}

/** Where an attempt is in its lane. Attempts that overlap divide the lane's height into `group.rows` rows. */
interface Bar {
  attempt: Attempt;
  row: number;
  group: { rows: number };
}

/** Give each attempt the first free row. The last row takes all that do not fit. */
function barsOf(attempts: Attempt[]): Bar[] {
  let ends: number[] = [];
  let group = { rows: 0 };
  return attempts.map((attempt) => {
    if (ends.every((end) => end <= attempt.start)) [ends, group] = [[], { rows: 0 }];
    const free = ends.findIndex((end) => end <= attempt.start);
    const row = free < 0 ? Math.min(ends.length, MAX_ROWS - 1) : free;
    ends[row] = Math.max(ends[row] ?? 0, attempt.end);
    group.rows = ends.length;
    return { attempt, row, group };
  });
}

/** Return where the nodes and their lanes are, in pixels from the top. */
function layOut(nodes: NodeLanes[]) {
  const count = nodes.reduce((sum, node) => sum + node.lanes.length, 0);
  const height = Math.max(8, Math.min(26, Math.floor(560 / count)));
  let top = SCALE_HEIGHT;
  const headings: (NodeLanes & { top: number })[] = [];
  const lanes: { executor: string; present: Span; bars: Bar[]; top: number; height: number }[] = [];
  for (const node of nodes) {
    headings.push({ ...node, top });
    top += NODE_HEIGHT;
    for (const { executor, present, attempts } of node.lanes) {
      lanes.push({ executor, present, bars: barsOf(attempts), top, height });
      top += height + GAP;
    }
  }
  return { headings, lanes, height: top };
}

function draw(canvas: HTMLCanvasElement, layout: ReturnType<typeof layOut>, { span, origin, chain, colorOf }: Props) {
  const width = canvas.clientWidth;
  const ratio = Math.min(devicePixelRatio, MAX_PIXELS / layout.height);
  canvas.width = width * ratio;
  canvas.height = layout.height * ratio;
  const pen = canvas.getContext("2d")!;
  pen.scale(ratio, ratio);
  const style = getComputedStyle(canvas);
  const colors = new Map<string, string>();
  const color = (name: string) => colors.get(name) ?? colors.set(name, style.getPropertyValue(`--${name}`)).get(name)!;
  const x = (time: number) => Math.max(-2, Math.min(width + 2, ((time - span.from) / (span.to - span.from)) * width));
  pen.font = `12px ${style.fontFamily}`;
  pen.textBaseline = "middle";

  pen.fillStyle = color("line");
  for (const { present, top, height } of layout.lanes)
    pen.fillRect(x(present.from), top, x(present.to) - x(present.from), height);
  const step = tickStep(span.to - span.from, Math.max(3, width / 90));
  const digits = Math.max(0, -Math.floor(Math.log10(step / 1000) + 1e-9));
  for (let mark = Math.ceil((span.from - origin) / step); mark * step < span.to - origin; mark++) {
    const left = Math.round(x(origin + mark * step));
    pen.fillStyle = color("line");
    pen.fillRect(left, 2, 1, SCALE_HEIGHT - 6);
    pen.fillStyle = color("card");
    for (const lane of layout.lanes) pen.fillRect(left, lane.top, 1, lane.height);
    pen.fillStyle = color("muted");
    pen.fillText(`${(Math.abs(mark) && (mark * step) / 1000).toFixed(digits)} s`, left + 4, 11);
  }

  const drawBar = (each: Attempt, left: number, right: number, top: number, height: number) => {
    const size = Math.max(1, right - left - (right - left > 4 ? 1 : 0));
    const fetched = each.fetch ? Math.max(0, Math.min(size, x(each.start + each.fetch) - left)) : 0;
    pen.fillStyle = color({ failed: "red", cancelled: "muted" }[each.outcome as string] ?? `series-${colorOf(each.name)}`);
    pen.globalAlpha = each.isHeld ? 0.35 : each.outcome === "running" ? 0.65 : 1;
    pen.fillRect(left, top + height * 0.35, fetched, height * 0.3);
    pen.fillRect(left + fetched, top, size - fetched, height);
    pen.globalAlpha = 1;
    if (!each.isHeld && size - fetched > 40 && height > 13) {
      const text = `${each.outcome === "failed" ? "✕ " : ""}${each.name}`;
      pen.fillStyle = color("on-blue");
      if (pen.measureText(text).width < size - fetched - 10)
        pen.fillText(text, Math.max(0, left + fetched) + 5, top + height / 2);
    }
    if (chain.has(each)) {
      pen.fillStyle = color("text");
      pen.fillRect(left, top + height - Math.min(3, height / 3), size, Math.min(3, height / 3));
    }
  };
  for (const lane of layout.lanes) {
    const paint = ({ attempt, row, group: { rows } }: Bar) => {
      const height = lane.height / rows;
      drawBar(attempt, x(attempt.start), x(attempt.end), lane.top + row * height, rows > 1 ? height - 0.5 : height);
    };
    const paintedTo = Array<number>(MAX_ROWS).fill(-Infinity);
    for (const bar of lane.bars) {
      const right = x(bar.attempt.end);
      if (right <= paintedTo[bar.row]!) continue; // its pixel has a bar already
      paint(bar);
      paintedTo[bar.row] = Math.max(right, x(bar.attempt.start) + 1);
    }
    lane.bars.filter((bar) => bar.attempt.outcome === "failed").forEach(paint); // no neighbour may hide them
  }
}

export function Lanes(props: Props) {
  const { nodes, span, onZoom } = props;
  const canvas = useRef<HTMLCanvasElement>(null);
  const layout = useMemo(() => layOut(nodes), [nodes]);
  const [pointer, setPointer] = useState<{ x: number; y: number }>();
  const [draggedFrom, setDraggedFrom] = useState<number>();
  const [selected, setSelected] = useState<Attempt>();
  const [looks, setLooks] = useState(0);

  useEffect(() => {
    const redraw = () => setLooks((count) => count + 1);
    const observer = new ResizeObserver(redraw);
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    observer.observe(canvas.current!);
    scheme.addEventListener("change", redraw);
    return () => {
      observer.disconnect();
      scheme.removeEventListener("change", redraw);
    };
  }, []);
  useLayoutEffect(() => draw(canvas.current!, layout, props), [layout, span.from, span.to, props.chain, looks]);

  const timeAt = (x: number) => span.from + (x / canvas.current!.clientWidth) * (span.to - span.from);
  const zoomTo = (from: number, to: number) => to - from >= SHORTEST_SPAN_MS && onZoom({ from, to });
  const scale = (factor: number, at: number) => zoomTo(at + (span.from - at) * factor, at + (span.to - at) * factor);
  const move = (part: number) => zoomTo(...([span.from, span.to].map((t) => t + part * (span.to - span.from)) as [number, number]));

  const attemptAt = (x: number, y: number) => {
    const lane = layout.lanes.find((each) => each.top <= y && y < each.top + each.height);
    const row = lane?.bars.filter((bar) => bar.row === Math.floor(((y - lane.top) / lane.height) * bar.group.rows));
    const within = (pixels: number) => {
      const [from, to] = [timeAt(x - pixels), timeAt(x + pixels)];
      return row?.find(({ attempt }) => attempt.start <= to && from <= attempt.end)?.attempt;
    };
    return within(0) ?? within(CLICK_PIXELS);
  };
  const onPointerUp = ({ offsetX, offsetY }: PointerEvent) => {
    if (draggedFrom === undefined) return;
    setDraggedFrom(undefined);
    if (Math.abs(offsetX - draggedFrom) > CLICK_PIXELS)
      return zoomTo(timeAt(Math.min(offsetX, draggedFrom)), timeAt(Math.max(offsetX, draggedFrom)));
    const attempt = attemptAt(offsetX, offsetY);
    if (attempt) location.hash = linkToCall(attempt.call);
  };
  const onWheel = (event: WheelEvent) => {
    if (event.ctrlKey || event.metaKey) scale(Math.exp(event.deltaY / 300), timeAt(event.offsetX));
    else if (Math.abs(event.deltaX) > Math.abs(event.deltaY)) move(event.deltaX / canvas.current!.clientWidth);
    else return; // it scrolls the page
    event.preventDefault();
  };
  // The keyboard visits the bars in the order of their starts. Running attempts are new objects each second.
  const inOrder = () =>
    layout.lanes
      .flatMap((lane) => lane.bars.map(({ attempt }) => attempt).filter((each) => !each.isHeld))
      .sort((a, b) => a.start - b.start);
  const select = (step: number) => {
    const attempts = inOrder();
    const position = attempts.findIndex((each) => each.id === selected?.id && each.start === selected.start);
    setSelected(attempts.at(position < 0 ? Math.min(step, 0) : (position + step) % attempts.length));
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const middle = (span.from + span.to) / 2;
    const actions: Record<string, () => unknown> = {
      "+": () => scale(0.5, middle),
      "-": () => scale(2, middle),
      ArrowLeft: () => move(-0.2),
      ArrowRight: () => move(0.2),
      Escape: () => onZoom(),
      ArrowDown: () => select(1),
      ArrowUp: () => select(-1),
      Enter: () => selected && (location.hash = linkToCall(selected.call)),
    };
    const action = !event.ctrlKey && !event.metaKey && !event.altKey && actions[event.key];
    if (!action) return;
    event.preventDefault();
    action();
  };
  const selection = (attempt: Attempt) => {
    const lane = layout.lanes.find((each) => each.executor === attempt.executor);
    const width = canvas.current!.clientWidth;
    const x = (time: number) => width * Math.max(0, Math.min(1, (time - span.from) / (span.to - span.from)));
    if (!lane) return null;
    const left = x(attempt.start);
    return (
      <>
        <div
          class="selected"
          style={{ left: `${left}px`, width: `${x(attempt.end) - left}px`, top: `${lane.top}px`, height: `${lane.height}px` }}
        />
        <Tip of={attempt} x={left} y={lane.top + lane.height} isLeft={left > width / 2} />
      </>
    );
  };

  const pointed = pointer && draggedFrom === undefined && attemptAt(pointer.x, pointer.y);
  return (
    <div class="lanes">
      {layout.headings.map(({ node, text, isSlow, top }) => (
        <h3 key={node} style={{ top: `${top}px` }}>
          Node {node} <small class={isSlow ? "amber" : "muted"}>{text}</small>
        </h3>
      ))}
      {layout.lanes.map(({ executor, top, height }) => (
        <small key={executor} class="executor muted" style={{ top: `${top}px`, lineHeight: `${height}px` }}>
          {height > 11 && executor.slice(executor.lastIndexOf(":"))}
        </small>
      ))}
      <div class="plot">
        <canvas
          ref={canvas}
          style={{ height: `${layout.height}px`, cursor: pointed ? "pointer" : "crosshair" }}
          role="application"
          aria-label={`The attempts of each executor. ${KEYS}`}
          tabIndex={0}
          onPointerDown={(event) => {
            if (event.button) return;
            event.currentTarget.setPointerCapture(event.pointerId);
            setDraggedFrom(event.offsetX);
          }}
          onPointerMove={({ offsetX, offsetY }) => setPointer({ x: offsetX, y: offsetY })}
          onPointerUp={onPointerUp}
          onPointerCancel={() => setDraggedFrom(undefined)}
          onPointerLeave={() => setPointer(undefined)}
          onWheel={onWheel}
          onKeyDown={onKeyDown}
          onBlur={() => setSelected(undefined)}
        />
        {pointer && draggedFrom !== undefined && (
          <div
            class="selection"
            style={{ left: `${Math.min(pointer.x, draggedFrom)}px`, width: `${Math.abs(pointer.x - draggedFrom)}px` }}
          />
        )}
        {pointed && <Tip of={pointed} {...pointer} isLeft={pointer.x > canvas.current!.clientWidth / 2} />}
        <div aria-live="polite">{selected && !pointed && selection(selected)}</div>
      </div>
    </div>
  );
}

function Tip({ of, x, y, isLeft }: { of: Attempt; x: number; y: number; isLeft: boolean }) {
  return (
    <div class={`card tip ${isLeft ? "left" : ""}`} role="tooltip" style={{ left: `${x}px`, top: `${y}px` }}>
      <strong>
        {of.name}
        {of.arguments && `(${of.arguments})`}
      </strong>
      <span>{`${of.isHeld ? "holds this executor" : of.outcome}, ${duration(length(of))} on ${of.executor}`}</span>
      {of.width > 1 && <span>needs {of.width} executors</span>}
      {of.items > 1 && <span>a block of {number(of.items)} items</span>}
      {of.fetch > 0 && <span>fetched inputs for {duration(of.fetch)}</span>}
      {!of.isHeld && <span class="muted">waited {duration(of.start - of.ready)} for an executor</span>}
    </div>
  );
}
