"""A cluster in simulated time around the real core.

`scenario` says what is simulated, `world` runs it for one policy, and `report` prints the outcome. Clients,
network, run times and caches are simulated. The executor table, the policies, the owner of the calls, the
peers, and the executors' queues and sessions are the classes of `ray_sched.core`.
"""
