"""Takes calls from the queue to the executors.

| part | subject |
| --- | --- |
| `dispatcher` | which executor gets a queued call |
| `routes` | what holds for all calls of a function or DAG |
| `pacing` | which calls wait because unread results pile up |
| `blocks` | how a block of a map is cut into smaller blocks and single calls |
| `dag_runs` | the DAGs whose functions run as separate calls |
| `run_messages` | what an executor is sent for its calls |
"""
