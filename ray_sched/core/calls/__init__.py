"""The record of a call, its states, and the table, queues and sessions that contain calls."""
