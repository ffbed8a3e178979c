"""The REST API's side of `cluster.archive`: it combines the archive with the state in memory.

`search`, `statistics` and `dead_groups` declare endpoints. The other modules find jobs, executions,
dead letters and workflows for any endpoint, wherever they are stored.
"""
