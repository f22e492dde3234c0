"""Which idle processes an executor retires."""

from ray_sched.executor.pool.processes import IDLE_S, KEPT_IDLE, LEVEL_IDLE_S, MOST_IDLE, Process, surplus


def retired(idle_s):
    return {each.key for each in surplus({Process(key, None, -1): s for key, s in idle_s.items()})}


def test_the_least_recently_used_ones_are_retired_and_busy_ones_are_not():
    idle_s = {f"{rank}": IDLE_S + rank for rank in range(KEPT_IDLE + 2)}
    assert retired({**idle_s, "busy": 0.0}) == {f"{KEPT_IDLE}", f"{KEPT_IDLE + 1}"}


def test_programs_that_take_turns_keep_their_processes_up_to_a_limit():
    assert retired({f"{rank}": 0.01 * (rank + 1) for rank in range(MOST_IDLE + 1)}) == {f"{MOST_IDLE}"}


def test_a_further_process_of_a_program_does_not_stay():
    assert retired({"a": 10 * LEVEL_IDLE_S, "a+1": LEVEL_IDLE_S, "a+2": IDLE_S}) == {"a+1"}
