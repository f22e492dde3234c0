"""An executor's sockets: what it receives, reports to the Ingress, and answers to original programs."""
