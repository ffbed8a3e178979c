"""Reads that combine the replicated state in memory with the node's archive."""
