"""Messages about parked runs: a worker's report, its view, and an operator's remedies."""

from typing import Annotated

from msgspec import Meta

from timeball.client.messages.base import Answer, Request

Difference = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_.-]{1,128}\Z")]
"""Identifies how a replay differs. Runs that differ in the same way have the same."""
MAX_CALL_CHARS = 300
MAX_PARKED_MESSAGE_CHARS = 1_000


class Mismatch(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Why a worker parks a run. Texts that are too long are cut.

    `stored` and `new` name the stored call and what the task does in its place. If an operator lets
    the run go on, its later deliveries have the checkpoint "$accepted-" + `difference`. Without a
    `difference`, it cannot go on.
    """

    message: str
    stored: str = ""
    new: str = ""
    difference: Difference | None = None


class Parked(Answer, frozen=True, kw_only=True):
    """Why a run is parked, as of its latest try; see `Mismatch`. The next try is at `due_at`."""

    since_at: str
    message: str
    stored: str
    new: str
    difference: str | None


class GoOn(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Accepts a parked run's difference. With `difference`, only if it is still that one."""

    difference: Difference | None = None


class RetryParked(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Discards a parked run's checkpoint and all later ones.

    If one of those has received a message after a step, the request must choose: the run waits for
    a new one (`drop_messages`), or gets the same again (`keep_messages`).
    """

    from_checkpoint: Annotated[str, Meta(min_length=1, max_length=256)]
    drop_messages: bool = False
    keep_messages: bool = False


class Unparked(Answer, frozen=True, kw_only=True):
    """A run is no longer parked, and is due."""

    execution_id: str
    applied_index: int
