r"""A scheduling policy that gives each key a home node, by rendezvous hashing.

It needs no cache reports, so it helps most with Cloudburst executors, whose reports are late. If a node joins
or leaves, only its own keys move. A very popular key can overload its node.

In this folder, compare it with the default policy, and then run it:

    ray-sched sim --policy locality --policy rendezvous:Rendezvous --reports original --references 1 \
        --keys 300 --skew 0 --cache-keys 50 --miss-ms 200 --load 0.4
    ray-sched up --policy rendezvous:Rendezvous --policy-option wait_s=0.2
"""

from hashlib import sha256

from ray_sched.policy import CallView, Candidates, Choice, Policy, Prefer


class Rendezvous(Policy):
    """Sends a call to the home node of its first input. If that is busy, the call waits up to `wait_s`."""

    def __init__(self, wait_s: float = 0.5) -> None:
        self.wait_s = wait_s

    def place_call(self, call: CallView, candidates: Candidates) -> Choice:
        if call.failed_on or not call.inputs:
            return super().place_call(call, candidates)
        key = call.inputs[0].key
        home = max(candidates.nodes, key=lambda node: sha256(f"{node} {key}".encode()).digest())
        ranked = sorted(candidates.on(home), key=lambda each: (each.load_s, self.rng.random()))
        return Prefer(ranked, self.wait_s, "home node")
