"""The simulated world: the real `CallHandler` without sockets, threads or the system's clock.

`Ingress` is the only place in the tests that builds the handler. `World` adds played executors, a played
store, and time that a test moves. `Group`, `Pipelines` and `Head` add methods with which tests make calls.
The simulation of faults (`tests/faults`) connects the same `Ingress` to a network that loses messages.
"""
