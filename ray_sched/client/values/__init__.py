"""The arguments and results of a client's calls: in messages, in files and in the store."""
