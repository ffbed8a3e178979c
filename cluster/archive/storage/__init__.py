"""The archive's SQLite file. This code blocks, so a node runs it in a child process (`child`).

Of the state machine it imports only the layouts of the records, to search their contents.
"""
