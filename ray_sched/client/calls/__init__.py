"""A client's calls, from their arguments to their results."""
