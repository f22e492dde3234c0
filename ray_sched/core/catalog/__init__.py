"""Which functions and DAGs exist, and how other actors and schedulers learn of them."""
