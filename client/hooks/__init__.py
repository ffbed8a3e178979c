"""Hooks: how they are registered and called, and those that run before an enqueue.

`handlers.run_hooks` has those around a run.
"""
