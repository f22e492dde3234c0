"""The life of a call, from its acceptance to its end. `owner.py` connects the parts.

A part uses only those below it in this list, `core/scheduling`, and the objects of `core/call_data.py`. To
reach a part above it, it leaves a notice (`core/calls/notices.py`).

| part | subject |
| --- | --- |
| `recovery`, `shutdown` | the start and the end of the Ingress |
| `acceptance`, `reports` | what clients and executors send |
| `amendments` | what later messages add to accepted calls |
| `validation`, `queue_limits` | which new calls are refused |
| `store_failures` | results that are lost on their way to the store, or pile up before it |
| `step_ends` | what follows the end of a DAG's function |
| `admission` | what a call waits for before it is queued |
| `dependencies` | calls that wait for other calls |
| `queue_entry` | what keeps a ready call out of its queue |
| `cancellation` | ending a call from outside |
| `attempts` | how an attempt ends, and whether another one follows |
| `options`, `mode` | what these parts look up |
"""
