"""Encodes arguments, results and messages so that they arrive equal, and decodes them by type."""
