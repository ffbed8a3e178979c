"""The error for a write with an outdated fencing token."""


class StaleToken(Exception):
    """The write was rejected because a newer token has already written to `resource`.

    Nothing was written. The lease was lost, so the cluster will also reject the report. Let the
    exception propagate out of the handler.
    """

    def __init__(self, resource: str, token: int) -> None:
        super().__init__(f"{resource}: token {token} is stale; a newer token has already written")
        self.resource = resource
        self.token = token


def check(changed: int, resource: str, token: int) -> None:
    """Raise `StaleToken` if a conditional write changed no row.

    Use this when the fence is a column of your own table. `changed` is the `rowcount` after
    ``UPDATE … SET …, fence = :token WHERE id = :id AND fence <= :token``. Raises ValueError if it
    is negative.
    """
    if changed < 0:
        raise ValueError(f"the driver did not report how many rows changed (rowcount {changed})")
    if changed == 0:
        raise StaleToken(resource, token)
