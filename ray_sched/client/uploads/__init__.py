"""When a client registers a function, and under which name."""
