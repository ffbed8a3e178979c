"""The keyword arguments that define a job, declared once for `create`, `put_job` and tasks.

To add an optional job field, add it to `LaterJobOptions`, `JobPut` and `JobOptionKeywords`.
Every method that takes these keywords then accepts it, in both clients.
"""

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec

from timeball.client.definitions.named_limits import as_limits
from timeball.client.messages import (
    Debounce,
    Duration,
    Idempotency,
    NewJob,
    Retry,
    Schedule,
    Time,
    hints,
    tenant_text,
)
from timeball.client.messages.options import JobOptionKeywords
from timeball.client.messages.validation import suggestion


class JobKeywords(JobOptionKeywords, total=False):
    """The settings of any job, as taken by `Client.put_job`."""

    queue: str
    priority: int
    partition_key: str
    retry: Retry | None
    timeout_ms: Duration | None


class CreateKeywords(JobKeywords, total=False):
    """The settings of a new job, as taken by `Client.create` and by tasks."""

    schedule: Schedule | None
    idempotency_key: str | None
    idempotency: Idempotency | None
    expires_at: Time | None
    debounce: Debounce | None


CREATE_FIELDS = (*CreateKeywords.__annotations__, "derived")
"""What `Client.create` accepts. Only tasks pass the last; see `inheritance`."""
_DEFAULTS = {field.name: field.default for field in msgspec.structs.fields(NewJob)}
_TAG_FIELDS = frozenset(name for name, default in _DEFAULTS.items() if default == ())


def as_tags(field: str, given: Sequence[str]) -> tuple[str, ...]:
    """Return tags as a tuple. Raises TypeError, naming `field`, for a single string."""
    if isinstance(given, str):
        raise TypeError(f"{field} takes a sequence of tags, such as [{given!r}], not a string")
    return tuple(given)


def job_fields(given: Mapping[str, Any], allowed: Collection[str], caller: str) -> dict[str, Any]:
    """Convert job keywords to the fields of a request message.

    Raises TypeError, naming `caller`, for a keyword that is not allowed.
    """
    fields: dict[str, Any] = {}
    for name, value in given.items():
        # Python does not check the keys of `**options` against their `TypedDict`.
        if name not in allowed:
            # This raises first for a name from another task queue, and gives Timeball's spelling.
            hints.refuse_keywords(caller, [name])
            raise TypeError(
                f"{caller}: unknown option {name!r}{suggestion(name, allowed)}; "
                f"allowed: {', '.join(allowed)}"
            )
        if name == "limits":
            fields[name] = as_limits(value)
        elif name == "tenant" and value is not None:
            fields[name] = tenant_text(value)
        elif name in _TAG_FIELDS:
            fields[name] = as_tags(name, value)
        # `retry=None` asks for the default policy, but the message's field takes no None.
        elif value is not None or name != "retry":
            fields[name] = value
    return fields


def shows_keywords[F: Callable[..., Any]](keywords: type) -> Callable[[F], F]:
    """Make `help()` and `inspect.signature` list `**options` or `**filters` one by one."""

    def decorate(function: F) -> F:
        signature = inspect.signature(function)
        *named, rest = signature.parameters.values()
        named += [
            inspect.Parameter(
                name,
                inspect.Parameter.KEYWORD_ONLY,
                default=None if rest.name == "filters" or name == "retry" else _DEFAULTS[name],
                annotation=annotation,
            )
            for name, annotation in keywords.__annotations__.items()
        ]
        vars(function)["__signature__"] = signature.replace(parameters=named)
        return function

    return decorate
