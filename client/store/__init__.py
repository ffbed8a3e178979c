"""Moves large values to an object store and back, and deletes them (decision 0044)."""
