"""The relay, for clients that accept no connections."""
