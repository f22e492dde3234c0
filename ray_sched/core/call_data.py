"""The table of calls, and everything that is recorded about them. This is the lowest of three layers.

| layer | built by | subject |
| --- | --- | --- |
| `core/lifecycle` | `CallOwner` | accepts, holds, retries and ends calls |
| `core/scheduling` | `Dispatcher` | takes calls from their queues to executors |
| this one | `CallData` | where each call is, what it waits for, and who needs its values |

The parts of a layer get the layers below as whole objects.
"""

from __future__ import annotations

import math

from ray_sched.config import Config
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.delays import Delays
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.notices import Notices
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.table import CallTable
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.cloudburst.awaited_results import AwaitedResults
from ray_sched.core.cloudburst.handed_over_calls import HandedOverCalls
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.limits.depths import Depths
from ray_sched.core.limits.rules import Rules
from ray_sched.core.stats.call_stats import CallStats
from ray_sched.core.values.arguments import GivenValues
from ray_sched.core.values.blobs import Blobs
from ray_sched.core.values.holds import Holds
from ray_sched.core.values.inputs import Inputs
from ray_sched.core.values.pacing import Pacing
from ray_sched.core.values.results import Results


class CallData:
    """Builds the objects of this layer. For the arguments see `CallOwner`."""

    def __init__(
        self, config: Config, executors: ExecutorTable, nonce: int, unix_offset_s: float, shelved_s: float
    ) -> None:
        has_ledger = shelved_s < math.inf
        self.notices = notices = Notices()
        self.effects = effects = Effects()
        self.depths = depths = Depths()
        self.rules = rules = Rules(depths, is_durable=bool(config.kvs.path))
        self.table = table = CallTable(
            config.constants.remembered, rules.on_changed, held_by_rules=rules.waiting, has_ledger=has_ledger
        )
        self.sessions = sessions = Sessions(config, effects, unix_offset_s)
        self.blobs = blobs = Blobs(config, table, sessions, effects)
        self.holds = holds = Holds(table, blobs)
        self.results = results = Results(config, table, effects, holds, blobs, nonce + 1)
        self.given = GivenValues(table, results.callers, effects)
        self.inputs = inputs = Inputs(table, blobs, holds, has_ledger=has_ledger)
        self.pacing = Pacing(config, executors, sessions, blobs, inputs)
        self.awaited = AwaitedResults(table, effects, notices)
        self.handed_over = HandedOverCalls(config, table, holds, results, self.awaited, effects)
        self.delays = Delays(table, sessions, shelved_s)
        self.dag_runs = DagRuns(table, holds, rules, notices, nonce >> 32)
        self.plans = plans = Plans()
        self.stats = CallStats(table.log, plans)

    def find(self, name: str) -> Call | None:
        """Return the call with this id, or the latest one with this idempotency key.

        For an item of a map, this may be the block that has it. `Ledger.find` also reads rows.
        """
        table = self.table
        return table.calls.get(name) or self.results.keys.latest.get(name) or table.blocks.with_item(name)
