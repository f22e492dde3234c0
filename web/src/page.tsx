import { render } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { CallPage, CallsPage } from "./calls";
import type { Problem } from "./connection";
import { moment } from "./format";
import { DagPage, FunctionPage, FunctionsPage } from "./functions";
import { HistoryPage } from "./history";
import { JobsPage } from "./jobs";
import { useLive } from "./live";
import { useStillRow } from "./live_list";
import { Overview } from "./overview";
import { HasOutage, ProblemBox } from "./problem";
import { useRoute } from "./route";
import { TimelinePage } from "./timeline";

const TABS = {
  "": "Overview",
  timeline: "Timeline",
  functions: "Functions",
  calls: "Calls",
  jobs: "Jobs",
  history: "History",
};

const isRefusal = (problem: Problem) => problem.status === 401;

function Outage({ problem, since }: { problem: Problem; since?: number }) {
  const outdated = since ? ` The figures below are from ${moment(since)}.` : "";
  if (!isRefusal(problem)) return <ProblemBox title={problem.title} detail={problem.detail + outdated} />;
  const advice = "Run `ray-sched status`, and open the URL that it prints.";
  return <ProblemBox title="The group has another token now" detail={advice + outdated} />;
}

function App() {
  const { live, samples, problem } = useLive();
  const { kind, name, query } = useRoute();
  const main = useRef<HTMLElement>(null);
  const wasShown = useRef(false);
  const tab = kind === "dags" ? "functions" : kind;

  useStillRow(main);
  useEffect(() => {
    document.title = `${name || TABS[tab as keyof typeof TABS]} – ray_sched`;
    if (wasShown.current) main.current!.focus(); // so that screen readers read the new page
    wasShown.current = true;
    scrollTo(0, 0);
  }, [kind, name, query.get("page")]);

  return (
    <HasOutage.Provider value={!!problem}>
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
        <span class={`group ${problem ? "lost" : ""}`} role="status">
          <span class="wide">{live?.group} </span>
          {problem && (isRefusal(problem) ? "no access" : "no connection")}
          {live && !problem && <span class="hidden">connected</span>}
        </span>
      </header>
      <main ref={main} tabIndex={-1}>
        {problem && <Outage problem={problem} since={live?.time} />}
        {!live && !problem && <p class="muted">Loading…</p>}
        {live && kind === "" && <Overview live={live} samples={samples} />}
        {live && kind === "timeline" && <TimelinePage />}
        {live &&
          kind === "functions" &&
          (name ? <FunctionPage key={name} live={live} name={name} /> : <FunctionsPage live={live} />)}
        {live && kind === "dags" && <DagPage key={name} live={live} name={name} />}
        {live &&
          kind === "calls" &&
          (name ? <CallPage key={name} id={name} /> : <CallsPage live={live} query={query} />)}
        {live && kind === "jobs" && <JobsPage live={live} query={query} />}
        {live && kind === "history" && <HistoryPage name={name} query={query} />}
      </main>
    </HasOutage.Provider>
  );
}

// The access token is in a cookie now. In the address, people would copy it.
history.replaceState(null, "", location.pathname + location.hash);
render(<App />, document.body);
