"""Finds running groups, and connects a process to their Ray cluster. Clients and `cluster` share this folder.

`running_groups` lists the groups on this machine, and `named_actors` those in a Ray cluster. All private
parts of Ray that are used are in `ray_internals`.
"""
