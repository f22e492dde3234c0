"""Large bytes outside of messages: in files of shared memory, and between machines."""
