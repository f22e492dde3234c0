"""An executor's process: its memory and its children."""
