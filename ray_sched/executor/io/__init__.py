"""An executor's sockets: what it receives, answers and reports."""
