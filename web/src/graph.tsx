import { Graph, layout } from "@dagrejs/dagre";
import { useMemo } from "preact/hooks";
import type { Dag, FunctionInfo } from "./api";
import { latency, number, title } from "./format";
import { Load } from "./load";

const NODE_HEIGHT = 84;
const MARGIN = 4;
// On a narrow screen, the text of a node wraps.
const LINE_HEIGHT = 22;
const LINE_LETTERS = 13;

interface Point {
  x: number;
  y: number;
}

interface Box extends Point {
  width: number;
  height: number;
}

const nameWithin = (dag: Dag, name: string) => title(name).replace(`${title(dag.name)}/`, "");

/** The functions of a DAG, drawn, with what they do now. */
export function DagGraph({ dag, functions }: { dag: Dag; functions: FunctionInfo[] }) {
  const isNarrow = matchMedia("(max-width: 640px)").matches;
  const { width, height, nodes, edges } = useMemo(
    () => arrange(dag, isNarrow),
    [JSON.stringify([dag.functions, dag.links]), isNarrow],
  );
  return (
    <div class="scroll">
      <div class="graph" style={{ width: `${width}px`, height: `${height}px` }}>
        <svg width={width} height={height} aria-hidden="true">
          <marker
            id="arrow"
            viewBox="0 0 8 8"
            refX="8"
            refY="4"
            markerWidth="6"
            markerHeight="6"
            orient="auto"
          >
            <path d="M0 0 L8 4 L0 8 z" />
          </marker>
          {edges.map((path) => (
            <path d={path} class="edge" marker-end="url(#arrow)" />
          ))}
        </svg>
        {nodes.map(({ name, ...box }) => (
          <Node
            key={name}
            name={title(name)}
            shown={nameWithin(dag, name)}
            box={box}
            rates={functions.find((each) => each.name === title(name))}
            pins={dag.pinned_on[name] ?? []}
          />
        ))}
      </div>
    </div>
  );
}

interface NodeProps {
  name: string;
  /** Its name within the DAG. */
  shown: string;
  box: Box;
  rates?: FunctionInfo;
  pins: string[];
}

function Node({ name, shown, box, rates, pins }: NodeProps) {
  const busy = ((rates?.calls_per_s ?? 0) * (rates?.mean_ms ?? 0)) / 1000;
  const style = {
    left: `${box.x - box.width / 2}px`,
    top: `${box.y - box.height / 2}px`,
    width: `${box.width}px`,
    height: `${box.height}px`,
  };
  return (
    <a class="node" href={`#/functions/${encodeURIComponent(name)}`} style={style}>
      <strong>{shown}</strong>
      {rates && (
        <span>
          {number(rates.calls_per_s)}/s · {latency(rates.p50_ms)}
        </span>
      )}
      <small class="muted" title={pins.join(", ")}>
        {rates && rates.errors_per_s > 0 && (
          <span class="red">{number(rates.errors_per_s)} errors/s </span>
        )}
        {pins.length > 1 ? `on ${pins.length} executors` : pins.length ? `on ${pins[0]}` : "not pinned"}
      </small>
      <Load part={busy / Math.max(pins.length, 1)} />
    </a>
  );
}

/** Lay the graph out from left to right, or from top to bottom on a narrow screen. */
function arrange(dag: Dag, isNarrow: boolean) {
  const graph = new Graph();
  const space = { nodesep: 20, ranksep: 48, marginx: MARGIN, marginy: MARGIN };
  graph.setGraph({ rankdir: isNarrow ? "TB" : "LR", ...space });
  graph.setDefaultEdgeLabel(() => ({}));
  const lines = Math.ceil(Math.max(...dag.functions.map((name) => nameWithin(dag, name).length)) / LINE_LETTERS);
  const [width, height] = isNarrow ? [150, NODE_HEIGHT + lines * LINE_HEIGHT] : [196, NODE_HEIGHT];
  for (const name of dag.functions) graph.setNode(name, { width, height });
  for (const [from, to] of dag.links) graph.setEdge(from, to);
  layout(graph);
  const box = (name: string) => graph.node(name) as Box;
  return {
    ...(graph.graph() as { width: number; height: number }),
    nodes: dag.functions.map((name) => ({ name, ...box(name) })),
    edges: dag.links.map(([from, to]) => {
      const { points } = graph.edge(from, to) as { points: Point[] };
      // Every other point lies between two rows of nodes.
      const passed = points.filter((_, index) => index % 2 === 0).slice(1, -1);
      return curve([box(from), ...passed, box(to)], box(from), isNarrow);
    }),
  };
}

/** Return an SVG path that bends between the rows of nodes, and is straight where it passes nodes. */
function curve(centers: Point[], { width, height }: Box, isNarrow: boolean) {
  return centers
    .slice(1)
    .map((to, index) => {
      const from = centers[index]!;
      if (isNarrow) {
        const [start, end] = [from.y + height / 2, to.y - height / 2];
        const middle = (start + end) / 2;
        return `${index ? "L" : "M"}${from.x} ${start} C${from.x} ${middle} ${to.x} ${middle} ${to.x} ${end}`;
      }
      const [start, end] = [from.x + width / 2, to.x - width / 2];
      const middle = (start + end) / 2;
      return `${index ? "L" : "M"}${start} ${from.y} C${middle} ${from.y} ${middle} ${to.y} ${end} ${to.y}`;
    })
    .join(" ");
}
