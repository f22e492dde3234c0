"""An executor's own decisions about its *runs*, the calls that it was sent.

The rest of `core` has the decisions of schedulers.
"""
