"""Pins: which executors keep the functions of DAGs loaded."""
