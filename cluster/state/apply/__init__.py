"""Applies log operations to the store, one module per family of operations."""
