"""Changes of the members and of the leader: their endpoints, and the checks above consensus."""
