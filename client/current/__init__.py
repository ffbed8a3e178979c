"""The current client: the one that `enqueue` uses, so that callers need not pass one."""

from timeball.client.current.selection import (
    configure,
    current_client,
    current_sync_client,
    use_client,
)

__all__ = ["configure", "current_client", "current_sync_client", "use_client"]
