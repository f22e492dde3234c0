"""The actors beside the Ingress and the executors: Scheduler, Policy, Gossip, StatsReporter and Kvs.

They handle requests that take time, such as registering a function or pinning a DAG. The decisions are in
`core.catalog` and `core.pins`; the actors carry them out.
"""
