"""Bulk actions in the replicated state (decision 0041)."""
