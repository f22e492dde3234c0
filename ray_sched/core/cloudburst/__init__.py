"""Decisions that serve only the Cloudburst executors and the management node of Cloudburst."""
