"""A group whose executors take time for their runs."""

from collections import Counter

from ray_sched.wire.internal_pb2 import CacheEvent
from tests.world.group import Group


def ip(node):
    return f"10.0.0.{node + 1}"


class Nodes(Group):
    """Executor N is on node N // per_node."""

    def __init__(self, executors, per_node=1, **settings):
        super().__init__(**settings)
        self.busy_s = Counter()
        self.started = []
        self._ends = {}
        self._ticks_at = self.now
        for tid in range(executors):
            self.join(tid, ip=ip(tid // per_node))

    def fetched(self, tid, key, seconds, is_cached=True):
        event = CacheEvent(key=key, is_cached=is_cached, fetch_us=round(seconds * 1e6))
        return self.report(tid, cache_events=[event])

    def work(self, seconds, run_s, fails=lambda tid: False):
        """Run calls until none is left, or for `seconds`. `run_s` gets a run and its executor."""
        until = self.now + seconds
        while self.now < until and (self._start_runs(run_s) or not self._is_done()):
            ends = self._ends
            self.now = max(self.now, min(self._ticks_at, self.owner.due_at(), *ends.values()))
            if self.now >= self._ticks_at:
                self._ticks_at = self.now + 0.5
                self.owner.tick(self.now)
                for node in self.nodes.values():
                    self.send_statuses(node)
            for tid in [tid for tid, at in ends.items() if at <= self.now]:
                del ends[tid]
                node = self.nodes[tid]
                if fails(tid):
                    self.end(node.open[0])
                else:
                    node.succeed(node.open[0])
                    self.send_statuses(node)
            self.turn()
        self.flush()

    def _is_done(self):
        return not self.dispatcher.waiting.count and not self.owner.table.held.calls

    def _start_runs(self, run_s):
        for tid, node in self.nodes.items():
            if tid not in self._ends and node.open:
                run = node.open[0]
                seconds = run_s(run, tid)
                self._ends[tid] = self.now + seconds
                self.busy_s[run.function] += seconds
                self.started.append((run.id, tid))
        return self._ends
