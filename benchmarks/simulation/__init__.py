"""The simulation and the timeline, next to real groups."""
