"""A client's sockets: finding a group, requests and replies, and reporting the program."""
