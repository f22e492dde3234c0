"""The Python API: calling functions and DAGs, and sharing state.

The modules here have the objects that programs use. `transport` has their sockets, `calls` their calls in
flight, and `values` their arguments and results. `uploads` registers their functions. Stored pickles name
functions and classes of this package, so keep their names (see `ray_sched.serialization.moved`).
"""
