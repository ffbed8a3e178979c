"""The archive's SQLite file. This code blocks, so a node runs it in a child process (`child`).

It imports nothing of the state machine, and treats each record's body as opaque bytes.
"""
