"""Starting and stopping the processes of a group, and reading its configuration."""
