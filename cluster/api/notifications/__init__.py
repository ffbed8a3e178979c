"""Notification rules: their endpoints, and the leader's work for them (decision 0042)."""
