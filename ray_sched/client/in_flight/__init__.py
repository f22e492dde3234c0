"""Calls from their messages to the results in their futures. `calls/owner.py` connects the parts."""
