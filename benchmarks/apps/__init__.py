"""Deployments, and calls over HTTP."""
