"""The main rows, next to the last release."""
