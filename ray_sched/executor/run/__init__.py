"""How an executor runs functions, and stops them."""
