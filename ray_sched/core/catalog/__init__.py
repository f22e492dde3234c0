"""Decisions about the catalog of functions and DAGs.

`registry` says which exist and when they expire, and `dag_plans` when a DAG is valid. `updates` sends changes
to the other actors, and `peers` to other schedulers. `members` says which of these are live.
"""
