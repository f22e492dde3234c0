"""How an executor loads functions and the modules of their programs."""
