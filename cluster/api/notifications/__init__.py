"""Notification rules: their endpoints, and the content of notifications (decision 0042)."""
