"""Decisions that serve only the original executors and the management node of Cloudburst."""
