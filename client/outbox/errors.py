"""Why a job that was enqueued in a transaction does not exist."""

from timeball.client.errors import NotFound, TimeballError
from timeball.client.outbox.table import StoredRow


class NotCommitted(NotFound, LookupError):
    """The job's transaction was rolled back or is still open, so there is nothing to wait for."""


class Unsent(Exception):
    """A committed row has no job. The handles read the row itself instead."""

    row: StoredRow


class RowPending(Unsent, TimeoutError):
    """No relay has sent a committed row yet."""


class RowRefused(Unsent):
    """The cluster has refused a committed row, which stays in the outbox.

    Attributes:
        key: The row's key, for `timeball outbox retry`.
        error: What a direct enqueue would have raised.
    """

    def __init__(self, key: str, error: TimeballError) -> None:
        super().__init__(key, error)
        self.key = key
        self.error = error

    def __str__(self) -> str:
        return f"outbox row {self.key} has no job: {type(self.error).__name__}: {self.error}"
