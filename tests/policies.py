"""Policies that tests load by name."""

import math

from ray_sched.policy import Policy, Prefer


class Erratic(Policy):
    """Gives every kind of answer, right or wrong, at random."""

    def place_call(self, call, candidates):
        rng, executors = self.rng, candidates.all
        some = rng.sample(executors, rng.randint(0, len(executors)))
        answers = [
            lambda: None,
            lambda: rng.choice(executors),
            lambda: rng.choice(candidates.free),
            lambda: Prefer(some, rng.choice([0, 0.01, 0.3, math.inf, -1])),
            lambda: rng.choice([*call.failed_on, *call.loaded_on, *call.inputs, "nonsense"]),
            lambda: Policy.place_call(self, call, candidates.where(some.__contains__)),
            lambda: {}[call.function],
        ]
        return rng.choice(answers)()


class Scripted(Policy):
    """A test sets `answer` for the function "odd". The default policy places the others."""

    answer = None

    def place_call(self, call, candidates):
        if call.function == "odd":
            return Scripted.answer(call, candidates)
        return super().place_call(call, candidates)
