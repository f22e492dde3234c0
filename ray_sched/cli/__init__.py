"""The command line, `ray-sched`.

Commands parse options, ask a group, and print. Starting and stopping processes belongs to `cluster.launch`.
"""
