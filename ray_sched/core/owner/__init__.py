"""The life of a call, from its acceptance to its end. `owner.py` connects the parts.

A part uses only those below it in this list. To reach a part above it, it leaves a notice (`notices.py`).

| part | subject |
| --- | --- |
| `restoring`, `stopping` | the start and the end of the Ingress |
| `accepting`, `reports` | what clients and executors send |
| `storing` | results that are lost on their way to the store, or pile up before it |
| `steps` | what follows the end of a DAG's function |
| `admission` | what a call waits for before it is queued |
| `cancelling` | ending a call from outside |
| `attempts` | how an attempt ends, and whether another one follows |
| `dispatch` | which executor gets a queued call |
| `dag_runs`, `pauses`, `mode` | what these parts look up |
"""
