"""An executor's process: its memory, its settings, its children and its end."""
