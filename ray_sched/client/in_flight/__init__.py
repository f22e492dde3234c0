"""Sends calls, and puts their results into their futures. `calls/owner.py` connects the parts."""
