"""`ray-sched why`: what happened to a call or a pin, put together from what the actors remember."""

from __future__ import annotations

import time
from typing import Any


def gather(name: str, accounts: dict[str, Any]) -> dict[str, Any]:
    """Merge the actors' traces (`accounts`, by role) into one report. Times are in Unix seconds."""
    silent = [role for role, account in accounts.items() if isinstance(account, dict)]
    answers = {role: account for role, account in accounts.items() if role not in silent}
    events = [
        {"at": at, "actor": role, "what": what}
        for role, account in answers.items()
        for at, what in account.events
    ]
    return {
        "asked": name,
        "events": sorted(events, key=lambda event: event["at"]),
        "now": [line for account in answers.values() for line in account.current],
        "since": {role: account.since for role, account in answers.items()},
        "silent": silent,
    }


def is_found(report: dict[str, Any]) -> bool:
    return bool(report["events"] or report["now"])


def as_text(report: dict[str, Any]) -> str:
    """Format a report from `gather` as text."""
    width = max(map(len, report["since"]), default=0)
    lines = [f"{_clock(e['at'])}  {e['actor']:<{width}}  {e['what']}" for e in report["events"]]
    lines += [f"now: {line}" for line in report["now"]]
    if report["events"]:
        last = report["events"][-1]
        lines.append(f"last event: {last['what']} ({last['actor']})")
    elif not report["now"]:
        lines.append(f"No events are recorded for {report['asked']!r}. The actors' histories go back to:")
        lines += [
            f"  {role:<{width}}  {_clock(since) if since else 'their start'}"
            for role, since in report["since"].items()
        ]
    if report["silent"]:
        lines.append(f"no response from: {', '.join(report['silent'])}")
    return "\n".join(lines)


def _clock(at: float) -> str:
    return time.strftime(f"%H:%M:%S.{int(at * 1000) % 1000:03d} %Z", time.localtime(at))
