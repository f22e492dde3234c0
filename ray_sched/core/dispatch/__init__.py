"""Takes calls from the queue to the executors.

| part | subject |
| --- | --- |
| `dispatcher` | moves calls into their queues, and from there to executors through `core/scheduling` |
| `queue_selector` | which queue a call waits in, and how a DAG call runs |
| `run_sender` | sends calls to native executors |
| `shortage` | when calls fail because no executor can run them |
| `targets` | the cached kind, code and plan of a function or DAG |
| `pacing` | which calls wait because unread results pile up |
| `blocks` | how a block of a map is cut into smaller blocks and single calls |
| `dag_runs` | the DAGs whose functions run as separate calls |
"""
