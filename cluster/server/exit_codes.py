"""The exit codes of the server's commands."""

EXIT_CONFIG = 2
"""The configuration is invalid, or a port is in use."""
EXIT_DAMAGED = 3
"""A data file is unreadable or corrupted."""
EXIT_HALTED = 4
"""The node has halted itself, because continuing would be unsafe."""
EXIT_REMOVED = 5
"""The node was removed from its cluster."""
