"""What requests and background work use of a node, and what an API key may see of it."""
