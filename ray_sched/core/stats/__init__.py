"""What schedulers count and remember for statistics and `ray-sched why`."""
