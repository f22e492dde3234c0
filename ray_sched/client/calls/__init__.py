"""Makes and sends a client's calls, and puts answers into their futures. `owner.py` connects the parts."""
