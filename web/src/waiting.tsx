import type { JobSummary, Live } from "./api";
import { usePolled } from "./connection";
import { counted } from "./format";

/** The numbers of all calls and jobs that wait, and what the list beside them leaves out. Nothing if none waits. */
export function Waiting({ live: { queue }, children }: { live: Live; children: string }) {
  const jobs = usePolled<JobSummary>("api/jobs/summary?state=waiting", { period_ms: 3000 }).data?.waiting ?? 0;
  if (!queue.calls && !queue.held && !jobs) return null;
  return (
    <p role="note">
      Waiting: {counted(queue.calls, "call")} for an executor, and {counted(queue.held, "call")} for an input, a time, a
      limit or a resume. The group has <a href="#/jobs?state=waiting">{counted(jobs, "waiting job")}</a>.{" "}
      <span class="muted">{children}</span>
    </p>
  );
}
