"""Jobs, keys and schedules that outlive the group: what is written to the disk, and read back."""
