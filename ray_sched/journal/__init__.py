"""Files that the next process of an actor reads if this one is killed, and their folder."""
