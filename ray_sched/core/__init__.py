"""Decisions without I/O: events go in, effects come out.

Nothing in this package imports ray, zmq, a clock or a source of randomness. Callers pass the time (`now`,
seconds of a monotonic clock) and the random generator. So the same code runs in actors, in unit tests and in
simulations.

A part imports only from the rows below its own. A test checks that.

| part | subject |
| --- | --- |
| `jobs` | what is written to the disk, and read back |
| `lifecycle`, `pins` | a call from its acceptance to its end; where the functions of DAGs stay loaded |
| `scheduling` | who decides: which call runs where, and how many executors are needed |
| `call_data` | builds the objects of the rows below for one scheduler |
| `cloudburst`, `dag_runs` | calls on Cloudburst executors; DAGs whose functions are separate calls |
| `values`, `limits` | arguments and results; limits, locks and pauses |
| `stats`, `runs` | statistics; an executor's own decisions |
| `catalog` | functions, DAGs and releases |
| `calls` | the record of a call, and the table and the queues that contain calls |
| `executors` | what is known about executors |
"""
