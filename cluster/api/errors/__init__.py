"""Turns exceptions and rejected operations into error responses."""
