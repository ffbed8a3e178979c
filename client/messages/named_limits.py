"""Messages about named limits: a job's use of one, and their keys, changes and status."""

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from timeball.client.messages.base import MAX_DELAY_MS, Answer, Instant, QueueName, Request
from timeball.client.messages.queues import Concurrency, RateLimit

MAX_JOB_LIMITS = 8
MAX_LIMIT_KEY = 255
MAX_COST = 10**9
PER_TENANT = "timeball:tenant"

LimitKey = Annotated[str, Meta(max_length=MAX_LIMIT_KEY)]


class LimitUse(Request, frozen=True, omit_defaults=True):
    """What each attempt of a job takes from the limit `name`.

    Each `key` has an allowance of its own, and jobs without one share the key "". The `cost` is
    charged to the rate, and the costs of one name and key are added up. A cost above the key's
    current `burst`, or without one its `executions`, is rejected.

    A lease takes a place and the cost from all of a job's limits, or from none. A limit that does
    not exist is accepted, and the job waits for it. The key "timeball:tenant" stands for the job's
    tenant, and a job without one passes that limit.
    """

    name: QueueName
    key: LimitKey = ""
    cost: Annotated[int, Meta(ge=1, le=MAX_COST)] = 1


LimitUses = Annotated[tuple[LimitUse, ...], Meta(max_length=MAX_JOB_LIMITS)]


class LimitUpdate(Request, frozen=True, kw_only=True, omit_defaults=True):
    """A change to one `key` of a limit, or without one to the whole limit.

    Omitted values are kept, and null means unlimited. `reset` first removes the values that earlier
    changes have set, except a pause. `paused: false` also ends a hold.
    """

    key: LimitKey | None = None
    max_concurrency: Concurrency | UnsetType | None = UNSET
    rate_limit: RateLimit | UnsetType | None = UNSET
    paused: bool | UnsetType = UNSET
    reset: bool = False


class LimitHold(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Starts nothing of one `key`, or of the whole limit, `until` a time or for `delay_ms`.

    It never shortens an earlier hold, and lasts at most 31 days.
    """

    key: LimitKey | None = None
    until: Instant | None = None
    delay_ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)] | None = None


class LimitView(Answer, frozen=True, kw_only=True):
    """A named limit, or one `key` of it. The allowance of a whole limit applies to each key."""

    name: str
    key: str | None
    exists: bool
    """False if jobs name the limit, but nothing has declared it. They wait."""
    max_concurrency: int | None
    rate_limit: RateLimit | None
    overridden: tuple[str, ...]
    """The settings that were set for this key, or by an operator for the whole limit."""
    declared_by: str | None
    paused: bool
    held_until_at: str | None
    running: int
    waiting: int | None
    """The due executions that it stops. Null if the responding node cannot reach the leader."""
    used: int | None = None
    """Of a key with a rate: how much of it is taken."""
    warnings: tuple[str, ...] = ()
    """In the response to a change: why it may not have the intended effect."""
    version: str = ""
    """For `If-Match`. It changes with the allowance, the pause and the hold."""


class LimitList(Answer, frozen=True):
    """One page of limits, or of the keys of one. `cursor` selects the next page."""

    limits: list[LimitView]
    cursor: str | None
    applied_index: int


class LimitWait(Answer, frozen=True):
    """A key of a limit that stops a due execution.

    For a limit that the caller's API key was not given, only `text` is set. Otherwise `reason` is:

    - `undeclared`: the limit does not exist
    - `paused`, `held`: the key or the whole limit is paused, or held until `until_at`
    - `cost_too_high`: the allowance was lowered, or declared later, below the execution's cost;
      the execution delays no other
    - `max_concurrency`, `rate_limit`: the key's allowance is used up
    - `too_many_keys`: the key is new, and the limit has no memory for it
    - `earlier_jobs`: other executions of the key come first; only the leader reports this
    """

    name: str
    key: str
    reason: str
    until_at: str | None
    text: str
    """The same in English. The wording may change between releases."""
