import { ActionButton } from "./action_button";
import { type Job, type JobPage, type Live, type Schedule, runSchedule } from "./api";
import { CallButtons, Loading, State } from "./calls";
import { usePolled } from "./connection";
import { moment } from "./format";
import { type Filter, FilterForm, filterIn, linkTo } from "./job_filter";
import { LiveList } from "./live_list";
import { ALL_JOBS, PauseButton, PauseTable } from "./pauses";
import { ReadProblem } from "./problem";
import { ProgressBar } from "./progress";
import { linkToCall, queryOf } from "./route";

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
  const run = async ({ name }: Schedule) => {
    location.hash = linkToCall((await (await runSchedule(name)).json()).id);
  };
  return (
    <LiveList
      title="Schedules"
      columns={[["Schedule", "name"], ["Cron", "wide"], ["Last", "wide"], ["Next", "time"], ["", "actions"]]}
      rows={data?.schedules ?? []}
      keyOf={({ name }) => name}
      cells={(schedule) => [
        <>
          <span>{schedule.name}</span>
          <small class="muted">{schedule.function}</small>
          {schedule.skipped > 0 && (
            <small class="red">
              {`${schedule.skipped} skipped, last at ${moment(schedule.skipped_at)}: the previous job had not finished`}
            </small>
          )}
        </>,
        <>
          <code>{schedule.cron}</code> {schedule.timezone || "UTC"}
        </>,
        moment(schedule.last_at),
        moment(schedule.next_at),
        <ActionButton of={schedule.name} act={() => run(schedule)}>
          Run now
        </ActionButton>,
      ]}
    />
  );
}

export function JobTable({ filter, page = "" }: { filter: Filter; page?: string }) {
  const { data, problem } = usePolled<JobPage>(`api/jobs?${queryOf({ ...filter, page })}`);
  return (
    <>
      {problem && <ReadProblem {...problem} />}
      {!data && !problem && <Loading />}
      {data && (
        <LiveList
          classes="jobs"
          columns={[
            ["State"],
            ["Job", "name"],
            ["Attempts", "number wide"],
            ["Accepted", "wide"],
            ["Finished", "wide"],
            ["", "actions"],
          ]}
          rows={data.jobs}
          keyOf={({ id }) => id}
          cells={(job) => [
            <State of={job.state} />,
            <Description job={job} />,
            job.attempts,
            moment(job.accepted_at),
            moment(job.ended_at),
            <CallButtons
              call={{ ...job, name: job.function }}
              canRetry={job.state === "failed"}
              canRunNow={job.state === "waiting" && job.due_at > data.time}
            />,
          ]}
          empty={`No ${filter.state} jobs found`}
        />
      )}
      {(page || data?.next_page) && (
        <p class="row paging">
          {page && <a href={linkTo(filter)}>← Newest</a>}
          {data?.next_page && <a href={linkTo(filter, `${data.next_page}`)}>Older →</a>}
        </p>
      )}
    </>
  );
}

const Description = ({ job }: { job: Job }) => (
  <>
    <a href={linkToCall(job.id)}>{job.function}</a>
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
  </>
);
