"""Runs groups in Ray: their actors, nodes, and the resources of executors and pins.

`executors` starts executors, and `launch` the processes of a group.
"""
