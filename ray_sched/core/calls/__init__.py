"""What happens to a call between its acceptance and its result."""
