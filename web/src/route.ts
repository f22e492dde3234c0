/** The address after `#/`: a kind of page, a name, and a query with the page's filters. */

import { useLayoutEffect, useState } from "preact/hooks";

const KINDS = ["timeline", "functions", "dags", "calls", "jobs", "history"];

/** Return a mistyped part, such as "100%", as it is. */
function decoded(part: string) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** An unknown address shows the overview. */
export function useRoute() {
  const read = () => {
    const [path = "", query] = location.hash.slice(2).split(/\?(.*)/);
    const parts = path.split("/").map(decoded);
    const [kind = "", name = ""] = KINDS.includes(parts[0]!) ? parts : [];
    return { kind, name, query: new URLSearchParams(query) };
  };
  const [route, setRoute] = useState(read);
  // `useEffect` runs after the first paint, and would miss a click before it.
  useLayoutEffect(() => addEventListener("hashchange", () => setRoute(read())), []);
  return route;
}

export const linkToCall = (id: string) => `#/calls/${encodeURIComponent(id)}`;

/** Return a query string without the empty values. */
export const queryOf = (values: Record<string, string>) =>
  `${new URLSearchParams(Object.entries(values).filter(([, value]) => value))}`;

/** Replace the query of the present address. Back then returns to it, but does not undo each keystroke. */
export function replaceQuery(values: Record<string, string>) {
  history.replaceState(null, "", `${location.hash.split("?")[0]}?${queryOf(values)}`);
  dispatchEvent(new HashChangeEvent("hashchange"));
}
