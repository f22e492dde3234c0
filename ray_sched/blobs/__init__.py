"""Large bytes outside of messages: in files of shared memory on one machine, and over TCP between machines.

Large values of the key-value store belong to `kvs.transfers`.
"""
