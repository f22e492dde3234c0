"""The scheduler as a client sees it: ours (`peer.py`), or the adapter for all others (`older.py`).

`connect` chooses one. No module outside of this folder asks which it is.
"""
