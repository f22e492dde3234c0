"""Where and when calls run."""
