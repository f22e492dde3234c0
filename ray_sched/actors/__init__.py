"""The Ray actors of a group, each in the file with its name.

The five actors of the scheduler are Ingress, Scheduler, Policy, StatsReporter and Gossip. Executor, Kvs and
Web run beside them. A large actor has its parts in a folder with its name, such as `ray_sched/ingress`.
"""
