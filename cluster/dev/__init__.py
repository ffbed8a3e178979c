"""Clusters for development: three local processes, or one node inside the caller's process."""
