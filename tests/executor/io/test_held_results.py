"""Results that wait for others."""

from ray_sched.core.calls.destination import Destination
from ray_sched.executor.io.held_results import HeldResults


def test_the_next_process_finds_results_that_were_held_or_just_sent(tmp_path):
    killed = HeldResults(tmp_path / "results")
    for entry, id in enumerate(("sent", "held")):
        killed.clear()
        assert killed.add(Destination(id, "", id, False, "", False, "caller"), id.encode(), entry)
    assert HeldResults(tmp_path / "results").previous == {
        "sent": ("caller", b"sent"),
        "held": ("caller", b"held"),
    }
    assert HeldResults(tmp_path / "results").previous == {}
