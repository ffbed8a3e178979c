"""The receipts of outbox rows: all that are held, and the latest that were released."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.outbox import RELEASED_KEPT, RowReceipt

_RECEIPT_BYTES: Final = 280


class RowReceipts:
    """Receipts by key. Neither time nor a lack of memory removes one that is held."""

    def __init__(self) -> None:
        self.held: dict[str, RowReceipt] = {}
        self.released: OrderedDict[str, RowReceipt] = OrderedDict()
        self.size = 0
        """Their bytes."""

    def all(self) -> list[RowReceipt]:
        """Return the receipts in an order in which `put` rebuilds this index."""
        return [*self.held.values(), *self.released.values()]

    def find(self, key: str) -> RowReceipt | None:
        """Return the receipt of a row, if it is held or was released recently."""
        return self.held.get(key) or self.released.get(key)

    def put(self, receipt: RowReceipt) -> None:
        """Add a receipt, or replace the one with its key."""
        if (self.held.pop(receipt.key, None) or self.released.pop(receipt.key, None)) is None:
            self.size += _RECEIPT_BYTES + string_bytes(receipt.key)
        (self.released if receipt.released_index else self.held)[receipt.key] = receipt
        if len(self.released) > RELEASED_KEPT:
            key, _ = self.released.popitem(last=False)
            self.size -= _RECEIPT_BYTES + string_bytes(key)

    def forgotten_index(self) -> int:
        """Return an index such that every receipt that was released after it is still here."""
        if len(self.released) < RELEASED_KEPT:
            return 0
        return next(iter(self.released.values())).released_index
