"""The scheduler alone, under loads of wire messages."""
