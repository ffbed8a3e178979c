"""The state of one key of a named limit, its size, and its packed form.

A long period has many keys that rarely change, such as one for each user of a daily rate. Those are
stored as bytes, in a third of the memory. The keys of a short period stay objects, which is faster.
"""

# Compiled with mypyc.

from typing import Final

import msgspec
from mypy_extensions import mypyc_attr

from timeball.cluster.state.model.rate_meter import RateMeter
from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.named_limits import KeyRecord
from timeball.cluster.state.schema.settings import RateLimit

# The state refuses new keys by these estimates, so a change needs a feature level.
_KEY_BYTES: Final = 700
_SLOT_BYTES: Final = 64
_COMPACT_KEY_BYTES: Final = 230
_PACKED_SLOT_BYTES: Final = 16
_MAX_PACKED_SLOTS: Final = 32
_SHORT_PERIOD_MS: Final = 60_000
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(KeyRecord).decode


@mypyc_attr(acyclic=True)
class KeyState:
    """The recent costs of one key, and its hold."""

    __slots__ = ("changed_ms", "check_ms", "epoch", "held_until_ms", "meter")

    def __init__(self, epoch: int, check_ms: int) -> None:
        self.meter: RateMeter | None = None
        self.changed_ms = 0
        """When the meter last changed. If the rate has changed since, it is carried over then."""
        self.held_until_ms = 0
        self.check_ms = check_ms
        """When `trim` next looks whether it can be forgotten."""
        self.epoch = epoch
        """Unless this is the index's, a snapshot may be reading it, so it must not change."""

    def meter_for(self, rate: RateLimit | None) -> RateMeter | None:
        """Return the meter as it is under this rate limit."""
        meter = self.meter
        if meter is None or rate is None:
            return None
        # A changed rate rewrites no key, as a limit may have a million. Each is converted when it
        # is used, as of its own last change, so the result does not depend on when that is.
        is_current = meter.rate is rate or meter.rate == rate
        return meter if is_current else meter.carried_over(rate, self.changed_ms)

    @property
    def slots(self) -> int:
        """How many distinct times its window stores."""
        meter = self.meter
        return 0 if meter is None or meter.window is None else meter.window.slots

    @property
    def is_packed(self) -> bool:
        """Whether it is stored as bytes."""
        meter = self.meter
        if meter is None:
            return True
        # Each use of a packed key decodes and encodes all its slots, so their number is limited.
        return meter.rate.per_ms > _SHORT_PERIOD_MS and self.slots <= _MAX_PACKED_SLOTS

    def record(self, limit: str, key: str) -> KeyRecord:
        meter = self.meter
        check_ms = self.check_ms
        until_ms = self.held_until_ms
        if meter is None:
            return KeyRecord(limit, key, check_ms, until_ms)
        return KeyRecord(
            limit, key, check_ms, until_ms, self.changed_ms, meter.rate, *meter.stored()
        )

    def stored(self) -> KeyState | bytes:
        """Return the form in which it is kept in memory."""
        # The index has the names of the limit and the key already.
        return _encode(self.record("", "")) if self.is_packed else self


def from_record(record: KeyRecord, epoch: int) -> KeyState:
    """Undo `KeyState.record`."""
    state = KeyState(epoch, record.check_ms)
    state.changed_ms = record.changed_ms
    state.held_until_ms = record.held_until_ms
    if record.rate is not None:
        state.meter = RateMeter(record.rate, record.charged, record.charged_ms, record.starts)
    return state


def from_stored(stored: KeyState | bytes, epoch: int) -> KeyState:
    """Undo `KeyState.stored`. Only a new object gets `epoch`."""
    return from_record(_decode(stored), epoch) if isinstance(stored, bytes) else stored


def key_bytes(key: str, slots: int = 0) -> int:
    """Return the size of a key that is an object. Below `BOUNDED_LIMITS` all keys count as such."""
    return _KEY_BYTES + string_bytes(key) + _SLOT_BYTES * slots


def compact_key_bytes(key: str, slots: int = 0) -> int:
    """Return the size of a packed key, or of an override."""
    return _COMPACT_KEY_BYTES + string_bytes(key) + _PACKED_SLOT_BYTES * slots
