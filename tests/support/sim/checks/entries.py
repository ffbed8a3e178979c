"""Reads the operations of log entries, for the checkers."""

from timeball.cluster.state.schema.operations import Audited, Idempotent


def unwrapped(operation):
    """Return an operation without the wrappers that give it a receipt or an audit entry."""
    while isinstance(operation, Idempotent | Audited):
        operation = operation.operation
    return operation
