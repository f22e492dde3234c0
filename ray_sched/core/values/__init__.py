"""The arguments and results of calls: where they are, who gets them, and how long they are kept."""
