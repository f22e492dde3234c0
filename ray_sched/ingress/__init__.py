"""The Ingress actor: the scheduler's ports, the executors, and the table of calls with its journal.

The decisions are in `core.calls` and `core.placement`. `call_reports` reads the table for people.
"""
