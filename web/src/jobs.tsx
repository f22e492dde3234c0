import { useState } from "preact/hooks";
import { type Job, type Live, type Schedule, isOpen, retry, usePolled } from "./api";
import { CancelButton, Loading, OnceButton, State, StateFilter } from "./calls";
import { moment } from "./format";
import { ALL_JOBS, PauseButton, PauseTable } from "./pauses";
import { ProblemBox } from "./problem";
import { ProgressBar } from "./progress";

export function JobsPage({ live }: { live: Live }) {
  const [state, setState] = useState("");
  return (
    <>
      <header class="title">
        <h1>Jobs</h1>
        <PauseButton live={live} name={ALL_JOBS} />
      </header>
      <PauseTable live={live} />
      <ScheduleTable />
      <h2>Recent jobs</h2>
      <StateFilter state={state} onChange={setState} />
      <JobTable key={state} state={state} />
    </>
  );
}

function ScheduleTable() {
  const { data } = usePolled<{ schedules: Schedule[] }>("api/schedules");
  if (!data?.schedules.length) return null;
  return (
    <section aria-label="Schedules">
      <h2>Schedules</h2>
      <div class="card table">
        <table>
          <thead>
            <tr>
              <th>Schedule</th>
              <th class="wide">Cron</th>
              <th class="wide">Last</th>
              <th>Next</th>
            </tr>
          </thead>
          <tbody>
            {data.schedules.map((schedule) => (
              <tr key={schedule.name}>
                <td class="name">
                  <span>{schedule.name}</span>
                  <small class="muted">{schedule.function}</small>
                  {schedule.skipped > 0 && (
                    <small class="red">
                      {`${schedule.skipped} skipped, last at ${moment(schedule.skipped_at)}: the previous job had not finished`}
                    </small>
                  )}
                </td>
                <td class="wide">
                  <code>{schedule.cron}</code> {schedule.timezone || "UTC"}
                </td>
                <td class="wide">{moment(schedule.last_at)}</td>
                <td>{moment(schedule.next_at)}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </section>
  );
}

export function JobTable({ state, name = "", since = 0 }: { state: string; name?: string; since?: number }) {
  const query = new URLSearchParams({ state, function: name, since: `${since}` });
  const { data, problem } = usePolled<{ jobs: Job[]; has_more: boolean }>(`api/jobs?${query}`);
  if (problem) return <ProblemBox {...problem} />;
  if (!data) return <Loading />;
  if (!data.jobs.length) return <p class="card muted">No {state} jobs</p>;
  return (
    <>
      <div class="card table">
        <table>
          <thead>
            <tr>
              <th>State</th>
              <th>Job</th>
              <th class="number wide">Attempts</th>
              <th class="wide">Accepted</th>
              <th class="wide">Finished</th>
              <th>
                <span class="hidden">Action</span>
              </th>
            </tr>
          </thead>
          <tbody>
            {data.jobs.map((job) => (
              <JobRow key={job.id} job={job} />
            ))}
          </tbody>
        </table>
      </div>
      {data.has_more && (
        <p class="muted">
          <code>ray-sched jobs</code> also lists older jobs.
        </p>
      )}
    </>
  );
}

const JobRow = ({ job }: { job: Job }) => (
  <tr>
    <td>
      <State of={job.state} />
    </td>
    <td class="name">
      <a href={`#/calls/${encodeURIComponent(job.id)}`}>{job.function}</a>
      {job.arguments && <code class="muted">({job.arguments})</code>}
      {job.progress && <ProgressBar of={job.progress} />}
      <small class="muted">
        <code>{job.id}</code>
        {job.schedule && ` · schedule ${job.schedule}`}
        {job.state === "waiting" && job.due_at > 0 && ` · due at ${moment(job.due_at)}`}
      </small>
      {job.traceback || job.prints.length ? (
        <details>
          <summary>{job.error}</summary>
          {job.traceback && <pre>{job.traceback}</pre>}
          {job.prints.length > 0 && <pre aria-label="Output">{job.prints.join("\n")}</pre>}
        </details>
      ) : (
        job.error && <small class="red">{job.error}</small>
      )}
    </td>
    <td class="number wide">{job.attempts}</td>
    <td class="wide">{moment(job.accepted_at)}</td>
    <td class="wide">{moment(job.ended_at)}</td>
    <td class="number">
      {isOpen(job) && <CancelButton call={{ id: job.id, name: job.function }} />}
      {job.state === "failed" && (
        <OnceButton key={job.ended_at} text="Retry" of={job.function} act={() => retry(job.id)} />
      )}
    </td>
  </tr>
);
