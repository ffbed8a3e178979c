"""Messages about deploys: declined executions, the versions of apps, and their pinned runs."""

import re
from typing import Annotated

import msgspec
from msgspec import Meta

from timeball.client.messages.base import MAX_BATCH, MAX_DELAY_MS, Answer, Request, Token
from timeball.client.messages.options import MAX_TAG
from timeball.client.messages.schedule_list import DeclarationResult

VERSION_TAG = "version:"
"""A worker offers this prefix followed by `APP@VERSION` as a tag."""
_MAX_NAME = MAX_TAG - len(VERSION_TAG)
_NAME = r"\A[A-Za-z0-9][A-Za-z0-9_.-]*@[A-Za-z0-9][A-Za-z0-9_.+-]*\Z"
# msgspec does not enforce `extra_json_schema`, so each receiver checks a name with `is_version`.
VersionName = Annotated[str, Meta(extra_json_schema={"pattern": _NAME, "maxLength": _MAX_NAME})]
"""`APP@VERSION`, such as `shop@1.4`."""
VERSION_RULE = (
    f"APP@VERSION, such as shop@1.4, of at most {_MAX_NAME} letters, digits, '_', '.', '+' or '-'"
)


def is_version(name: str) -> bool:
    """Return whether a name follows `VERSION_RULE`."""
    return len(name) <= _MAX_NAME and re.match(_NAME, name) is not None


class Decline(Request, frozen=True):
    """Returns an execution whose arguments do not fit the worker's function. It uses no attempt.

    `code` is the one that the worker names in its claims; workers with that code do not get the
    execution again. `message` says what does not fit. The execution waits for other code for
    `wait_ms` from its first decline.
    """

    execution_id: str
    token: Token
    code: Annotated[str, Meta(pattern=r"\A[A-Za-z0-9]{1,32}\Z")]
    message: str
    wait_ms: Annotated[int, Meta(ge=1, le=MAX_DELAY_MS)]


class Declines(Request, frozen=True):
    """A batch of declines."""

    items: Annotated[list[Decline], Meta(min_length=1, max_length=MAX_BATCH)]


class VersionView(Answer, frozen=True, kw_only=True):
    """A version of an app that is in charge, or has workers or unfinished pinned runs."""

    name: str
    """`APP@VERSION`."""
    draining: bool
    """Whether its workers get only the jobs that no active version can take."""
    runs: int
    """The unfinished executions that need its workers. At 0, a draining version is drained."""
    unpinned: int = 0
    """The part of `runs` that is not pinned, but that no active version can take."""
    queues: dict[str, int]
    """The same by queue."""
    workers: list[str]
    """The names of its current workers, up to 100."""
    stuck: dict[str, int]
    """The part of `queues` in which it has no current worker."""
    examples: list[str]
    """The ids of up to ten of the executions; stuck ones first."""
    in_charge: bool = False
    """Whether its schedules, limits and tasks are the ones that apply."""


class VersionList(Answer, frozen=True):
    """The versions, sorted by name."""

    versions: list[VersionView]


class VersionState(Answer, frozen=True):
    """The response to draining or resuming a version."""

    name: str
    draining: bool
    warnings: list[str] = msgspec.field(default_factory=list)
    changes: list[DeclarationResult] = msgspec.field(default_factory=list)
    """The declarations that have changed to those of the version that is now in charge."""


# With this empty type, the node rejects a field that it would otherwise silently ignore.
class VersionRequest(Request, frozen=True):
    """The optional body of a version's drain or resume request. It has no fields."""


class RunsMove(Request, frozen=True, kw_only=True):
    """Pins runs to the version `to`: all of `version`, or one execution with its children."""

    to: VersionName
    version: VersionName | None = None
    execution_id: str | None = None


class RunsMoved(Answer, frozen=True):
    """How many executions the request has moved."""

    moved: int
    warnings: list[str] = msgspec.field(default_factory=list)
