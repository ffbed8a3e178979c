"""Runs a worker as a whole program: finds tasks, runs hooks, logs, and supervises processes."""
