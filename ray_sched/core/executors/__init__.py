"""What a scheduler knows of its executors: their load, their functions, and what their nodes cache."""
