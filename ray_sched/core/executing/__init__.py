"""What one executor decides. The rest of the core is what schedulers decide."""
