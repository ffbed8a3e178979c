"""The archive: finished executions and statistics on each node's disk (decision 0034).

`interface` and `queries` are what request handlers use. `service` implements them on the event
loop, and `storage` does the disk work, in a child process.
"""
