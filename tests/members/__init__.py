"""Several groups that form one system."""
