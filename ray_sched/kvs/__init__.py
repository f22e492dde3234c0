"""The key-value store: a client of Anna's protocol, and an embedded server for groups without an Anna.

`exchange` explains the protocol, and `lattices` how writes merge. `server` decides who may use a key, `store`
makes space, `store_file` has the formats on disk, and `sqlite_connections` lets several processes write to
it.
"""
