"""What a group costs, and how it survives faults."""
