"""The archive: finished executions and statistics on each node's disk (decision 0034).

`interface` and `queries` are what request handlers use. `service` implements them on the event
loop, and `storage` does the disk work, in a child process.

A record's *position* is its log index and its place in the entry. It is equal on all nodes, so it
serves as the cursor. A write stores the index that it reached in the same synced transaction, and
rows up to that index are ignored when they come again. A snapshot waits for the archive unless that
is down, so a restart finds the entries that the archive lacks still in the log. Whatever else skips
entries leaves a recorded *gap*; see `gaps`.
"""
