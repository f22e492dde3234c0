"""The key-value store as functions see it: their library, and the cache."""
