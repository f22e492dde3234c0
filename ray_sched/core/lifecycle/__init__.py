"""The life of a call, from its acceptance to its end. `owner.py` connects the parts.

A part uses only those below it in this list, `core/scheduling`, and `core/call_data.py`. To reach a part
above it, it leaves a notice (`core/calls/notices.py`).

| part | subject |
| --- | --- |
| `recovery`, `shutdown` | the start and the end of the Ingress |
| `acceptance`, `reports` | what clients and executors send |
| `validation` | which new calls are refused |
| `admission` | what a call waits for before it is queued |
| `attempts` | how an attempt ends, and whether another one follows |
| `mode`, `pause_gate`, `options` | what these parts look up |
"""
