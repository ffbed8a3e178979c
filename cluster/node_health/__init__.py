"""What each node finds wrong with itself and its peers' addresses, shared with all nodes."""
