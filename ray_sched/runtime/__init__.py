"""What clients and executors share while a call runs: the running function, errors and spans."""
