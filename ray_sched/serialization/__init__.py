"""How objects become bytes, and which modules are sent with them."""
