"""Takes calls from the queue to the executors.

| part | subject |
| --- | --- |
| `dispatcher` | which executor gets a queued call |
| `pacing` | which calls wait because unread results pile up |
| `splitting` | how a block of a map is cut into smaller blocks and single calls |
| `run_messages` | what an executor is sent for its calls |
"""
