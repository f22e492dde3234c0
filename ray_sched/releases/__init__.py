"""What a release of an app consists of: its files, requirements, functions and databases."""
