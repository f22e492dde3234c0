"""Runs the graphs of Dask's collections as calls.

Executors import these modules, too. So the modules import Dask only when a graph is given, and never import
the packages whose objects they look for.
"""
