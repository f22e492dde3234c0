"""The wire protocol: messages, ports, sockets and encryption.

The `_pb2` modules are generated from `proto/` by `make proto`. `ports` says who may connect to each port, and
how large its messages may be. docs/wire.md is the contract with other programs.
"""
