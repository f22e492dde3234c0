"""How objects become bytes, and which modules travel with them."""
