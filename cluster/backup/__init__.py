"""Backup and restore: exports the replicated state, and seeds a new cluster with it."""
