"""Client methods for the relays of an outbox."""

from __future__ import annotations

from collections.abc import Sequence

from timeball.client import messages
from timeball.client.api.base import BaseClient
from timeball.client.transport.flow import Call, Repeat, encode_request


class OutboxCalls(BaseClient):
    """The outbox methods of `Client`. Applications use `Outbox`, which calls them."""

    async def send_outbox_rows(
        self, rows: Sequence[messages.OutboxRow], *, seen_index: int
    ) -> messages.RowsSent:
        """Create the job or workflow of each row, unless the row has one. For relays.

        Args:
            rows: Up to 1,000 rows that the database has not marked as sent.
            seen_index: An `applied_index` that was received before the rows were read.
        """
        body = encode_request({"rows": list(rows), "seen_index": seen_index})
        path, safe = "/v1/outbox/send", Repeat.ALWAYS_SAFE
        return await self._call(Call("POST", path, messages.RowsSent, body, repeat=safe))

    async def release_outbox_rows(self, keys: Sequence[str]) -> messages.RowsReleased:
        """Let the cluster forget up to 1,000 rows that are durably marked as sent. For relays."""
        body = encode_request({"keys": list(keys)})
        path, safe = "/v1/outbox/release", Repeat.ALWAYS_SAFE
        return await self._call(Call("POST", path, messages.RowsReleased, body, repeat=safe))
