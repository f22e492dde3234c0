"""A function as it is sent from a client to executors: its code, its variables, and its program's files."""
