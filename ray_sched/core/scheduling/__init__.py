"""Decides which call runs where. `Dispatcher._decide` in `dispatcher.py` has the four steps.

| step | question | rules |
| --- | --- | --- |
| `order` | Whose call is next? | the account of executor time, depth, the longest path |
| `filters` | Which executors may run it? | kind, size, isolation, pins, the reservation for short calls |
| `rank` | Which of them is best, and is it worth waiting for? | the policy |
| `batch` | How many calls go in this message? | run time, `chunksize`, `batch_size` |

The filters keep the guarantees, so a policy cannot override them. `steps` connects the four with these parts:

| when | part | subject |
| --- | --- | --- |
| before | `targets` | the cached kind, code and plan of a function or DAG |
| | `queue_selector` | which queue a call waits in, and how a DAG call runs |
| | `function_queues`, `release_switch` | the queues of functions with batches or state, and of releases |
| | `shortage` | when calls fail because no executor can run them |
| order | `meter` | how much executor time calls have used |
| | `paths` | which call of a graph is next |
| filters | `reserve` | the executor for short calls |
| batch | `program_processes` | which process of the executor gets a call |
| | `sizes`, `oversized` | what calls with `num_cpus` or `memory` hold; those that fit no node |
| rank | `preferences` | what a policy knows of a call: its inputs, its affinity and its failures |
| | `health` | the executors and nodes on which a function fails or is slow |
| | `policies` | loads a policy, asks it, and checks its answer |
| | `deferral` | the calls that wait for the executors which their policy prefers |
| batch | `blocks` | how a block of a map is cut into smaller blocks and single calls |
| after | `run_sender`, `handover` | send calls to native executors, and to Cloudburst ones |

`scaling` decides how many executors are needed, `partners` which ones share their resources, and `kind_turns`
which ones yield their node to another kind.
"""
