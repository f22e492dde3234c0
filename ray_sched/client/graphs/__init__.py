"""Runs the graphs of Dask's collections as calls.

Dask is optional, so these modules import it only when a graph is given. The program never imports
the packages whose objects they look for, such as xarray.
"""
