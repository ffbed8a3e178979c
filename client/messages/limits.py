"""Messages about named limits: a job's use of one, and their declarations, keys and status."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from timeball.client.messages.base import MAX_BATCH, QueueName, Request
from timeball.client.messages.queues import Concurrency, RateLimit

MAX_JOB_LIMITS = 8
MAX_LIMIT_KEY = 255
MAX_COST = 10**9

LimitKey = Annotated[str, Meta(max_length=MAX_LIMIT_KEY)]


class LimitUse(Request, frozen=True, omit_defaults=True):
    """What each attempt of a job takes from the limit `name`.

    Each `key` has an allowance of its own, and jobs without one share the key "". The `cost` is
    charged to the rate.
    """

    name: QueueName
    key: LimitKey = ""
    cost: Annotated[int, Meta(ge=1, le=MAX_COST)] = 1


LimitUses = Annotated[tuple[LimitUse, ...], Meta(max_length=MAX_JOB_LIMITS)]


class Allowance(Request, frozen=True, kw_only=True, omit_defaults=True):
    """What one key of a limit may use."""

    max_concurrency: Concurrency | None = None
    """The most executions that may be leased at once."""
    rate_limit: RateLimit | None = None
    """The most cost that may start in any period."""


class DeclaredLimit(Request, frozen=True):
    """The allowance that an app's code gives each key of a limit."""

    name: QueueName
    app: QueueName
    allowance: Allowance


class LimitDeclarations(Request, frozen=True):
    """The limits that a program declares. A worker repeats this request while it runs.

    The program vouches that its `apps` declare no other limits; `prune` removes earlier ones.
    `force` also overrides later deploys, other apps and operators.
    """

    limits: Annotated[tuple[DeclaredLimit, ...], Meta(max_length=MAX_BATCH)] = ()
    apps: Annotated[tuple[QueueName, ...], Meta(max_length=MAX_BATCH)] = ()
    force: bool = False
    prune: bool = False
    dry_run: bool = False
