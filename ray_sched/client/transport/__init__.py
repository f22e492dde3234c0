"""A client's sockets: finding a group, requests and replies, the link to a relay, and reporting the program.

These modules move bytes. What a message means for a call belongs to `client.calls`.
"""
