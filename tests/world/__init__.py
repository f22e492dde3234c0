"""The simulated world: the real `CallHandler` without sockets, threads or the system's clock.

`HandlerHarness` alone builds the handler. `World` adds played executors, a played
store, and time that a test moves. `Group`, `Pipelines` and `Head` add methods with which tests make calls.
The simulation of faults (`tests/faults`) connects the same harness to a network that loses messages.
"""
