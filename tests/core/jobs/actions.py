"""What several tests do to a `Head`: plain calls, schedules and steps of the clock."""

from __future__ import annotations

from typing import Any

from tests.world.messages import ADDRESS, CLIENT

PLAIN: dict[str, Any] = {"detached": False, "caller": CLIENT, "reply_to": ADDRESS}
