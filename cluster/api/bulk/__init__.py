"""Bulk actions: their endpoints, and the executions that they select (decision 0041)."""
