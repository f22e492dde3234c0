"""The folder that the processes of a supervisor's Ray cluster have on `PYTHONPATH` while they start."""
