"""Limits, locks and pauses, and the depths that keep nested calls from waiting for ever."""
