"""Decisions about pins: which executors keep the functions of DAGs loaded.

`placement` chooses an executor, `states` has the states of a pin, and `pinning` handles answers and
time-outs.
"""
