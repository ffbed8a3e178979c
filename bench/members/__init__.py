"""Replaces every node of a cluster under load, and checks that nobody notices."""
