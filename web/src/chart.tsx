import { useEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { moment } from "./format";

const HEIGHT = 84;
const SHORTEST_S = 20;

export interface Line<Values> {
  of: keyof Values;
  /** A colour of the style sheet. */
  color: "blue" | "amber" | "red";
  label?: string;
}

interface Props<Name extends string> {
  title: string;
  lines: Line<Record<Name, number>>[];
  samples: Record<Name | "time", number>[];
  /** What to show above the lines instead of the latest values. */
  whole?: Partial<Record<Name, number>>;
  format: (value: number) => string;
}

/** Lines over time, with the latest values above, or those at the pointer. */
export function Chart<Name extends string>({ title, lines, samples, whole, format }: Props<Name>) {
  const place = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [pointed, setPointed] = useState<number | null>(null);

  useEffect(() => {
    const box = place.current!;
    // Read at each drawing, since the system may change between light and dark.
    const color = (name: string) => () => getComputedStyle(box).getPropertyValue(`--${name}`);
    const chart = new uPlot(
      {
        width: box.clientWidth,
        height: HEIGHT,
        padding: [6, 0, 2, 0],
        legend: { show: false },
        cursor: { sync: { key: "time" }, y: false, drag: { x: false, y: false }, points: { size: 6 } },
        scales: {
          x: { range: (_, from, to) => [Math.min(from, to - SHORTEST_S), to] },
          y: { range: (_, __, highest) => [0, Math.max(highest * 1.15, 0.001)] },
        },
        axes: [{ show: false }, { show: false }],
        series: [
          {},
          ...lines.map((line) => ({
            stroke: color(line.color),
            fill: lines.length === 1 ? color(`${line.color}-faint`) : undefined,
            width: 1.75,
            points: { show: false },
          })),
        ],
        hooks: { setCursor: [({ cursor }) => setPointed(cursor.idx ?? null)] },
      },
      [[]],
      box,
    );
    plot.current = chart;
    const observer = new ResizeObserver(() => chart.setSize({ width: box.clientWidth, height: HEIGHT }));
    observer.observe(box);
    return () => {
      observer.disconnect();
      chart.destroy();
    };
  }, []);

  useEffect(() => {
    plot.current!.setData([
      samples.map(({ time }) => time),
      ...lines.map(({ of }) => samples.map((sample) => sample[of])),
    ]);
  }, [samples]);

  const atPointer = pointed === null ? undefined : samples[pointed];
  const shown = atPointer ?? whole ?? samples.at(-1);
  return (
    <figure class="card chart">
      <figcaption>
        <span class="muted">
          {title} {atPointer && <time>{moment(atPointer.time)}</time>}
        </span>
        <span class="values">
          {lines.map(({ of, color, label }) => (
            <span key={of}>
              {label && <small class={color}>{label} </small>}
              <strong>{shown && format(shown[of] ?? 0)}</strong>
            </span>
          ))}
        </span>
      </figcaption>
      <div ref={place} aria-hidden="true" />
    </figure>
  );
}
