/**
 * A table whose rows change by themselves.
 *
 * A click must reach the row at which the user has aimed. So while the pointer or the focus is in the list, it
 * keeps its rows and their order. Only their cells change. A row that has left the list keeps its place, but gets no
 * more news: it is struck out, has no state, and its buttons do nothing.
 */

import { type ComponentChildren, createContext } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";

/** The heading of a column, and its classes. The column of the buttons has no heading. */
export type Column = [heading: string, classes?: string];

/** Whether the surrounding row has left its list. */
export const IsGone = createContext(false);

interface Props<Row> {
  /** With a title, the list is a section. */
  title?: string;
  /** What follows the title. */
  note?: ComponentChildren;
  columns: Column[];
  rows: Row[];
  keyOf: (row: Row) => string;
  /** Returns the content of each column. */
  cells: (row: Row) => ComponentChildren[];
  /** The classes of the table. With "linked", a whole row leads where its link leads. */
  classes?: string;
  /** What to say if there are no rows. By default, nothing is shown. */
  empty?: string;
}

export function LiveList<Row>({ title, note, columns, rows, keyOf, cells, classes = "", empty }: Props<Row>) {
  const box = useRef<HTMLDivElement>(null);
  const shown = useRef(rows);
  const [, setLeft] = useState({});
  const onLeave = () => setTimeout(() => setLeft({})); // the focus may only move to another row
  const latest = new Map(rows.map((row) => [keyOf(row), row]));
  const isHeld = box.current?.matches(":hover, :focus-within");
  shown.current = isHeld ? shown.current.map((row) => latest.get(keyOf(row)) ?? row) : rows;
  const isOutdated = `${shown.current.map(keyOf)}` !== `${rows.map(keyOf)}`;

  if (!shown.current.length) return empty ? <p class="card muted">{empty}</p> : null;
  const table = (
    <div ref={box} class={`card table ${classes}`} onPointerLeave={onLeave} onFocusOut={onLeave}>
      <table>
        <thead>
          <tr>
            {columns.map(([heading, classes]) => (
              <th class={classes}>{heading || <span class="hidden">Action</span>}</th>
            ))}
          </tr>
        </thead>
        <tbody>
          {shown.current.map((row) => (
            <tr key={keyOf(row)} class={latest.has(keyOf(row)) ? undefined : "gone"}>
              <IsGone.Provider value={!latest.has(keyOf(row))}>
                {cells(row).map((cell, column) => (
                  <td class={columns[column]![1]}>{cell}</td>
                ))}
              </IsGone.Provider>
            </tr>
          ))}
        </tbody>
      </table>
      {isOutdated && <p class="card held">The list has changed. It stays still until you leave it.</p>}
    </div>
  );
  if (!title) return table;
  return (
    <section aria-label={title}>
      <h2>
        {title} {note && <small>{note}</small>}
      </h2>
      {table}
    </section>
  );
}

/** Keep the row under the pointer in its place when anything above it grows or shrinks, by shifting `main`. */
export function useStillRow(main: { current: HTMLElement | null }) {
  useEffect(() => {
    const { style } = main.current!;
    const topOf = (row: Element) => row.getBoundingClientRect().top + scrollY;
    let pointed: { row: Element; top: number } | undefined;
    let shift = 0;
    const keepInPlace = () => {
      if (!pointed?.row.isConnected) pointed = undefined;
      style.overflowAnchor = pointed ? "none" : ""; // the browser would scroll by the same amount
      shift = pointed ? shift + pointed.top - topOf(pointed.row) : 0;
      style.marginTop = `${shift}px`;
    };
    const pointAt = (row: Element | null) => {
      pointed = row ? { row, top: topOf(row) } : undefined;
      keepInPlace();
    };
    addEventListener("pointerover", ({ target }) => pointAt((target as Element).closest("tr")));
    addEventListener("resize", () => pointAt(null));
    document.documentElement.addEventListener("pointerleave", () => pointAt(null));
    new MutationObserver(keepInPlace).observe(main.current!, { childList: true, characterData: true, subtree: true });
  }, []);
}
