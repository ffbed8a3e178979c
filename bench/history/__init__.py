"""Checks the history of many jobs on every node, after failovers and a lost disk."""
