import { render } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { CallPage, CallsPage } from "./calls";
import { DagPage, FunctionPage, FunctionsPage } from "./functions";
import { HistoryPage } from "./history";
import { JobsPage } from "./jobs";
import { useLive } from "./live";
import { Overview } from "./overview";
import { TimelinePage } from "./timeline";

const TABS = {
  "": "Overview",
  timeline: "Timeline",
  functions: "Functions",
  calls: "Calls",
  jobs: "Jobs",
  history: "History",
};
const KINDS = ["timeline", "functions", "dags", "calls", "jobs", "history"];

/** Return the parts of the address after `#/`, and its query. An unknown address shows the overview. */
function useRoute() {
  const read = () => {
    const [path = "", query] = location.hash.slice(2).split(/\?(.*)/);
    const parts = path.split("/").map(decodeURIComponent);
    const [kind = "", name = ""] = KINDS.includes(parts[0]!) ? parts : [];
    return { kind, name, query: new URLSearchParams(query) };
  };
  const [route, setRoute] = useState(read);
  // `useEffect` runs after the first paint, and would miss a click before it.
  useLayoutEffect(() => addEventListener("hashchange", () => setRoute(read())), []);
  return route;
}

function App() {
  const { live, samples, connected } = useLive();
  const { kind, name, query } = useRoute();
  const main = useRef<HTMLElement>(null);
  const wasShown = useRef(false);
  const tab = kind === "dags" ? "functions" : kind;

  useEffect(() => {
    document.title = `${name || TABS[tab as keyof typeof TABS]} – ray_sched`;
    if (wasShown.current) main.current!.focus(); // so that screen readers read the new page
    wasShown.current = true;
    scrollTo(0, 0);
  }, [kind, name, query.get("page")]);

  return (
    <>
      <header class="bar">
        <a class="logo" href="#/">
          <img src="static/icon.svg" alt="" width="24" height="24" /> ray_sched
        </a>
        <nav aria-label="Pages">
          {Object.entries(TABS).map(([key, title]) => (
            <a href={`#/${key}`} aria-current={key === tab ? "page" : undefined}>
              {title}
            </a>
          ))}
        </nav>
        <span class={`group ${connected ? "" : "lost"}`} role="status">
          <span class="wide">{live?.group} </span>
          {connected ? <span class="hidden">connected</span> : "no connection"}
        </span>
      </header>
      <main ref={main} tabIndex={-1}>
        {!live && (
          <p class="muted">
            {connected
              ? "Loading…"
              : "The group is not responding. Open the URL that `ray-sched up` printed."}
          </p>
        )}
        {live && kind === "" && <Overview live={live} samples={samples} />}
        {live && kind === "timeline" && <TimelinePage />}
        {live &&
          kind === "functions" &&
          (name ? <FunctionPage key={name} live={live} name={name} /> : <FunctionsPage live={live} />)}
        {live && kind === "dags" && <DagPage key={name} live={live} name={name} />}
        {live && kind === "calls" && (name ? <CallPage key={name} id={name} /> : <CallsPage />)}
        {live && kind === "jobs" && <JobsPage live={live} query={query} />}
        {live && kind === "history" && <HistoryPage name={name} />}
      </main>
    </>
  );
}

// The access token is in a cookie now. In the address, people would copy it.
history.replaceState(null, "", location.pathname + location.hash);
render(<App />, document.body);
