"""Recurring jobs that are declared in schedule files, crontabs or code (decision 0033)."""
