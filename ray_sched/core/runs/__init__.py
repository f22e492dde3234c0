"""What one executor decides about its runs. The rest of the core is what schedulers decide."""
