"""Notification rules: counting their events, and creating their jobs (decision 0042)."""
