"""What the benchmarks share: turns, reports, groups and machines."""
