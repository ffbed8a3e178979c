"""What the code around a durable call says about it: context variables, and notes of a context."""

from contextvars import ContextVar

from timeball.client.durable.base.interface import Durable, Scope

INSIDE: ContextVar[tuple[Durable, str] | None] = ContextVar("timeball_checkpoint", default=None)
"""The run and the name of the checkpoint whose function is running."""
UNCHECKED: ContextVar[bool] = ContextVar("timeball_unchecked", default=False)
"""Whether the caller is inside `run.unchecked()`."""
UNCHECKED_HASH = 2**52
"""The `call_hash` of such a call's checkpoint. Real hashes have 48 bits."""
UNHASHED: ContextVar[bool] = ContextVar("timeball_unhashed", default=False)
"""Whether an integration compares the call itself. A replay must still repeat it."""
COLLECTING: ContextVar[bool] = ContextVar("timeball_collecting", default=False)
"""Whether a plain function is making the async calls that it passes to `first`."""
SCOPE: ContextVar[Scope | None] = ContextVar("timeball_scope", default=None)
"""The innermost `run.scope`."""

CRASH_NOTE = "follows a crash"
"""In the notes of a context whose previous attempt has lost its worker."""
DRY_NOTE = "dry replay"
"""Marks a replay that is no attempt, so that no hook or signal announces its outcome."""
STRICT_NOTE = "strict replay"
"""Makes a replay that differs fail its test, where a cluster would park the run."""
SCRIPT_NOTE = "script"
"""Marks a handler whose durable calls come from a script."""
KEY_PREFIX_NOTE = "prefix of transaction keys"
"""Set on a test cluster; see `testing.transaction_keys`."""
