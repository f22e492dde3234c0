"""Calls, maps and graphs as programs make them."""
