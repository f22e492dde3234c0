"""The relay on port 5009, for clients that accept no connections.

This is the group's side. The client's side is `client.transport.link`, and the format is in
`wire.relay_protocol`.
"""
