"""Recurring jobs that are declared in code (decision 0033)."""
