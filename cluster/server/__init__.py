"""Assembles all other packages into a running node."""
