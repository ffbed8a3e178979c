"""The tenant of a job: the customer for whom it works, as one text however it was spelled."""

import re
from enum import Enum
from typing import Annotated, Literal
from uuid import UUID

from msgspec import Meta

from timeball.client.messages.base import Answer

MAX_TENANT = 255
TenantValue = str | int | UUID | Enum
"""What Python callers may pass as a tenant."""
Tenant = Annotated[str, Meta(max_length=MAX_TENANT)] | int
"""In a request. An integer stands for its digits, and "" for no tenant."""
DerivedField = Literal["tenant", "priority", "partition_key"]

_UUID_CHARS = 36
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


class TenantView(Answer, frozen=True):
    """A tenant that has unfinished jobs, or is paused."""

    tenant: str
    waiting: int
    """Its executions that are not running and have not ended, whether they are due or not."""
    running: int
    paused_at: str | None
    due: int | None = None
    """The part of `waiting` whose due time has come. Null from a node of release 0.25."""


class TenantList(Answer, frozen=True):
    """The tenants with the most waiting executions, and those that are paused."""

    tenants: list[TenantView]
    warnings: tuple[str, ...] = ()
    """If the `tenant` that was asked for has no jobs: says so, with other spellings that have."""


class TenantChanged(Answer, frozen=True):
    """The result of pausing or resuming a tenant."""

    tenant: str
    status: Literal["changed", "unchanged"]
    warnings: tuple[str, ...] = ()
    """After a pause of a tenant that has no jobs: says so, with other spellings that have."""


def tenant_text(value: object) -> str:
    """Return the text by which a tenant is stored and compared. Raises TypeError.

    Case counts, because `aB3` may be another id than `Ab3`. Only a UUID means the same in both.
    """
    if type(value) is str:
        # The node calls this for each job, so the cheap tests come first.
        has_capitals = len(value) == _UUID_CHARS and not value.islower()
        return value.lower() if has_capitals and _UUID.fullmatch(value) else value
    if isinstance(value, Enum):
        return tenant_text(value.value)
    if isinstance(value, str):
        return tenant_text("".join(value))  # `str()` may return the subclass again
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return str(int(value))
    raise TypeError(
        f"a tenant is a str, an int, a UUID or an Enum, got {type(value).__name__}; pass the id "
        "of an object, such as org.pk"
    )
