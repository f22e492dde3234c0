"""The lifetime of the values that calls need in the store: unnamed code, large variables and shared values.

Such a value lives while it has a *holder*, and the store removes it `UNHELD_S` later.

| holder | what the store has | written by |
| --- | --- | --- |
| a handle or function of a running program | a *hold key* for each value | `client/holds.py` |
| the pending calls of a scheduler | one hold key for all of them | `ingress/call_holds.py` |
| a job that may still run, or a schedule | rows of the table `uses` | `core/jobs/ledger.py` |
| a DAG | a hold key | `scheduler/catalog_store.py` |
| a function or stored value that refers to it | the `Links` of that key | its writer |

A value always gets its next holder before it loses the last one. So a program does not remove its hold keys
itself. It asks its scheduler, which has accepted the program's calls by then, and writes its own key first.
`kvs/needs.py` is the store's side. An external Anna knows no holders, and keeps these values.
"""

from __future__ import annotations

from typing import Final

HOLDS: Final = "ray_sched/holds/"
"""The prefix of hold keys. Removing one that ends with a slash removes all in that folder."""
HOLD_VALUE: Final = b"1"
UNHELD_S: Final = 2
"""The time to live of a value without a holder. Other schedulers report their calls within it."""
LEASE_S: Final = 86_400
"""The time to live of a hold key whose writer may vanish unnoticed."""
RENEW_S: Final = 3600.0
"""How often the writer of such a key renews it."""


def folder_of_program(program: str) -> str:
    """Return the folder of a program's hold keys."""
    return f"{HOLDS}{program}/"
