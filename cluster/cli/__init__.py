"""The commands that run, recover or restore a node."""
