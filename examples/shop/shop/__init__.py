"""Orders, and the tasks that follow them."""
