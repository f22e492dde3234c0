from ray_sched.core.runs.run_log import FinishedRun
from ray_sched.ingress.call_reports import CallReport
from ray_sched.web import recent_calls


def test_a_job_from_the_disk_shows_the_executor_of_its_latest_run() -> None:
    job = CallReport("job", "report", "done", came_at=1.0, sent_at=3.0, ended_at=4.0, attempts=2)
    runs = [(f"host:{number}", FinishedRun(1, "job", "report", "", number, 0.5)) for number in (2, 3)]
    assert recent_calls._row(job, runs, {})["executor"] == "host:3"
    assert recent_calls._row(job, [], {})["executor"] == ""
