"""What the leader adjusts for the whole cluster: memory budget, feature level and log time."""
