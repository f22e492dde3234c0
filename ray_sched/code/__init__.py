"""A function as it travels from a client to executors: its code, its variables, and its program's files."""
