"""Starting and stopping the processes of a group, and reading its configuration.

`ray-sched up` and `ray_sched.start()` both start a `supervisor`, which owns the group's Ray cluster.
"""
