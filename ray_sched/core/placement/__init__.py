"""Which executors exist, which of them gets a call, and how many are needed."""
