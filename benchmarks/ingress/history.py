"""`python -m benchmarks.ingress.history`: what counting for the history adds to a call.

The history cannot be turned off, and its cost is below the noise of whole calls. So this times all counting
of one call alone, which is the dearest case, and divides it by the time of a call in a real group. The write
to the disk is left out: another thread makes it, once in 10 s.

The exit code is 1 from 3 % on.
"""

from __future__ import annotations

import statistics
import sys
import timeit
from collections import defaultdict
from typing import Final

import ray_sched
from ray_sched.core.calls.call import Call, header_of
from ray_sched.core.calls.states import END, SEND, SUCCEEDED, Sent, Transition
from ray_sched.core.calls.table import TransitionLog
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.stats.call_stats import CallStats
from ray_sched.wire.calls_pb2 import CallHeader

LIMIT: Final = 0.03
ROUNDS: Final = 20
CALLS: Final = 200


def main() -> int:
    log: TransitionLog = defaultdict(list)
    call = Call("call", header_of(CallHeader(name="f").SerializeToString()), b"", 0.0)
    stats, target = CallStats(log, Plans()), call.header.target
    sent = Transition(SEND, 1.0, Sent(("10.0.0.1", 0), 1, ((1, 0),)), None)
    ended = Transition(END, 2.0, SUCCEEDED, sent)

    def count() -> None:
        log[target, SEND].append((sent, call, 1))
        log[target, END].append((ended, call, 1))
        stats.update()

    with ray_sched.start(executors=1) as client:
        function = client.function(abs)
        function(1).result()
        rounds = [
            [timeit.timeit(each, number=CALLS) / CALLS for each in (count, lambda: function(1).result())]
            for _ in range(ROUNDS)
        ]
    counting_s, call_s = map(statistics.median, zip(*rounds, strict=True))
    share: float = statistics.median(counting / call for counting, call in rounds)
    print(f"counting {counting_s * 1e6:.1f} us, a call {call_s * 1e6:.0f} us: {share:.2%}")
    return int(share >= LIMIT)


if __name__ == "__main__":
    sys.exit(main())
