"""Logs and metrics: the format and rate limit of log lines, and the list of all metrics."""
