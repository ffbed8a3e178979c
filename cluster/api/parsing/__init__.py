"""Converts request messages to log operations."""
