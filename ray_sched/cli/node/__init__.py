"""`ray-sched node`: runs a machine of a cluster. The cluster files call these commands.

A node is one process, `running.run`, which ends when Ray or the group fails. systemd starts it again.
"""
