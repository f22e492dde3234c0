"""Jobs on disk, and Django's tasks."""
