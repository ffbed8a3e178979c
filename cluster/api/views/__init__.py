"""Converts state records to response messages."""
