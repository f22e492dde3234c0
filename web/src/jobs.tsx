import { type Job, type JobPage, type Live, type Schedule, isOpen, retry, runNow, runSchedule, usePolled } from "./api";
import { CancelButton, Loading, OnceButton, State } from "./calls";
import { moment } from "./format";
import { type Filter, FilterForm, filterIn, linkTo, queryOf } from "./job_filter";
import { ALL_JOBS, PauseButton, PauseTable } from "./pauses";
import { ProblemBox } from "./problem";
import { ProgressBar } from "./progress";

const linkToJob = (id: string) => `#/calls/${encodeURIComponent(id)}`;

export function JobsPage({ live, query }: { live: Live; query: URLSearchParams }) {
  const filter = filterIn(query);
  return (
    <>
      <header class="title">
        <h1>Jobs</h1>
        <PauseButton live={live} name={ALL_JOBS} />
      </header>
      <PauseTable live={live} />
      <ScheduleTable />
      <h2>Recent jobs</h2>
      <FilterForm filter={filter} functions={live.functions.map(({ name }) => name)} />
      <JobTable key={`${query}`} filter={filter} page={query.get("page") ?? ""} />
    </>
  );
}

function ScheduleTable() {
  const { data } = usePolled<{ schedules: Schedule[] }>("api/schedules");
  if (!data?.schedules.length) return null;
  const run = async ({ name }: Schedule) => {
    location.hash = linkToJob((await (await runSchedule(name)).json()).id);
  };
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
              <th>
                <span class="hidden">Action</span>
              </th>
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
                <td class="time">{moment(schedule.next_at)}</td>
                <td class="actions">
                  <OnceButton key={schedule.last_job} text="Run now" of={schedule.name} act={() => run(schedule)} />
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </section>
  );
}

export function JobTable({ filter, page = "" }: { filter: Filter; page?: string }) {
  const { data, problem } = usePolled<JobPage>(`api/jobs?${queryOf({ ...filter, page })}`);
  if (problem) return <ProblemBox {...problem} />;
  if (!data) return <Loading />;
  const paging = (page || data.next_page) && (
    <p class="row paging">
      {page && <a href={linkTo(filter)}>← Newest</a>}
      {data.next_page && <a href={linkTo(filter, `${data.next_page}`)}>Older →</a>}
    </p>
  );
  if (!data.jobs.length) return [<p class="card muted">No {filter.state} jobs found</p>, paging];
  return (
    <>
      <div class="card table jobs">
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
              <JobRow key={job.id} job={job} now={data.time} />
            ))}
          </tbody>
        </table>
      </div>
      {paging}
    </>
  );
}

const JobRow = ({ job, now }: { job: Job; now: number }) => (
  <tr>
    <td>
      <State of={job.state} />
    </td>
    <td class="name">
      <a href={linkToJob(job.id)}>{job.function}</a>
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
    <td class="actions">
      {job.state === "waiting" && job.due_at > now && (
        <OnceButton key={job.attempts} text="Run now" of={job.function} act={() => runNow(job.id)} />
      )}
      {isOpen(job) && <CancelButton call={{ id: job.id, name: job.function }} />}
      {job.state === "failed" && (
        <OnceButton key={job.ended_at} text="Retry" of={job.function} act={() => retry(job.id)} />
      )}
    </td>
  </tr>
);
