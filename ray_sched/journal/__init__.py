"""Files that the next process of an actor reads if this one is killed, and their folder.

They outlive a process, but not the machine. What has to outlive the machine belongs in the key-value store.
"""
