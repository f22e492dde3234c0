"""The scheduler as a client sees it: a native one (`capabilities.py`), or one with Cloudburst's programs
(`cloudburst.py`).

`connect` chooses one. No module outside of this folder asks which it is.
"""
