"""Everything that uses Ray: groups of actors, their names, nodes, and the resources of executors and pins.

`executors` starts executors, and `launch` the processes of a group. All private parts of Ray that are used
are in `ray_internals`.
"""
