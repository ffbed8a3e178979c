"""Durable tasks: stores a handler's calls as checkpoints, suspends it, and replays it.

`run` implements the methods that `handlers.durable_methods` gives an `ExecutionContext`. See
decision 0043.
"""
