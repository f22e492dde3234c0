"""A function's parameters and types, for callers that send JSON: their schemas, checks and conversions."""
