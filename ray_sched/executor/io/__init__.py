"""An executor's sockets: what it receives, and what it reports to the Ingress."""
