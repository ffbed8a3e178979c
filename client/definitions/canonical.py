"""The canonical form of requests, from which stored digests are computed (decision 0051).

It is MessagePack with the shortest headers. The fields that are listed here come first, in the
listed order, because that is what earlier releases hashed. Any other field follows by name, and
only if it differs from its default. So never add a field or a class to these tables.
"""

import functools
import hashlib
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
from msgspec import UNSET, Raw, msgpack

from timeball.client.definitions.headers import TaskCall
from timeball.client.messages import JobPut, Request

_Encode = Callable[[Any], bytes]

_RECURRING = (
    "start until max_runs jitter_ms exclude catch_up catch_up_window_ms catch_up_limit overlap "
    "pause_on_failure"
)
_JOB = "queue payload schedule priority partition_key retry timeout_ms"
_OPTIONS = (
    "concurrency_key requires tags expires_after_ms task cleanup_timeout_ms hold_key deadline_ms "
    "limits pin batch"
)
_ALWAYS = {
    "Cron": f"expression time_zone {_RECURRING}",
    "CronRule": "expression time_zone",
    "DatesExcluded": "dates time_zone",
    "Debounce": "key delay_ms max_wait_ms per",
    "Every": f"interval_ms anchor {_RECURRING}",
    "EveryRule": "interval_ms anchor",
    "Idempotency": "window_ms scope until on_duplicate ignore_headers",
    "Retry": "max_attempts initial_ms multiplier_pct max_ms jitter_pct backoff delays_ms "
    "non_retryable_errors",
    "TaskDefinition": "description schema options limits batch_per sensitive alias_of has_hooks "
    "refusal",
    "Union": f"schedules {_RECURRING}",
    "WindowExcluded": "expression time_zone",
}
"""By class, the fields that are included even if they have their defaults."""
_IF_GIVEN = {
    "Batch": "size wait_ms key",
    "Envelope": "task args headers types sensitive",
    "JobPut": f"{_OPTIONS} {_JOB} steps",
    "LimitUse": "name key cost",
    "NewJob": f"{_JOB} idempotency_key idempotency expires_at debounce {_OPTIONS}",
    "NewTaskJob": "args queue headers limits schedule priority idempotency_key idempotency "
    "concurrency_key partition_key tags expires_at",
}
"""The fields that are included unless they are the default object itself, or its empty copy."""
_FIXMAP = 0x80
_MAP_16 = 0xDE
_SHORT_TO_LONG = {bytes([_FIXMAP + n]): bytes([_MAP_16, 0, n]) for n in range(16)}


def canonical(value: Any, encode: _Encode = msgpack.encode) -> Any:
    """Replace a request, or each in a list, with its encoded canonical form.

    `encode` encodes all other values within the requests, such as a payload.
    """
    if type(value) in (list, tuple):
        return [canonical(each, encode) if isinstance(each, Request) else each for each in value]
    if not isinstance(value, Request | TaskCall):
        return value
    config = value.__struct_config__
    kind = value.__class__
    fields: dict[str, Any] = {config.tag_field: config.tag} if config.tag_field else {}
    for name, default, by_identity in _layout(kind):
        item = getattr(value, name)
        if item is not UNSET and not (item is default if by_identity else item == default):
            fields[name] = Raw(encode(canonical(item, encode)))
    return Raw(msgpack.encode(fields))


def _find_layout(kind: Any) -> list[tuple[str, Any, bool]]:
    """Return each field's name, the value that omits it, and whether to compare by identity."""
    # The nearest listed base class decides, so that a subclass is hashed in its parent's order.
    always, if_given = (
        next((table[base.__name__].split() for base in kind.__mro__ if base.__name__ in table), [])
        for table in (_ALWAYS, _IF_GIVEN)
    )
    fields = {field.name: field for field in msgspec.structs.fields(kind)}
    layout: list[tuple[str, Any, bool]] = [(name, UNSET, True) for name in always]
    for name in (*if_given, *sorted(fields.keys() - {*always, *if_given})):
        if callable(factory := fields[name].default_factory):
            layout.append((name, factory(), False))
        else:
            # Earlier releases hashed msgspec's encoding, which omits a default by identity.
            layout.append((name, fields[name].default, name in if_given))
    return layout


_layout: Callable[[Any], list[tuple[str, Any, bool]]] = functools.cache(_find_layout)


def job_fingerprints(module: str, job: JobPut, encode: _Encode = msgpack.encode) -> list[str]:
    """Return the fingerprint of a declared job, and the one that releases before 0.15.0 gave it.

    They differ only in the length of the outermost map's header.
    """
    forms = list(with_each_header(bytes(canonical(job, encode))))
    # Clusters still store the older fingerprint. Without it, an unchanged job would
    # look like new code.
    return [digest(msgpack.encode((module, form))) for form in reversed(forms)]


def with_each_header(encoded: bytes) -> Iterator[bytes]:
    """Yield encoded data and, if it is a small map, the same with its other header.

    msgspec uses the long header once a struct has 16 fields, even if it omits most of them.
    """
    yield encoded
    for short, long in _SHORT_TO_LONG.items():
        if encoded[:1] == short:
            yield long + encoded[1:]
        elif encoded[:3] == long:
            yield short + encoded[3:]


def digest(content: bytes) -> str:
    """Return a hash of 16 hexadecimal digits."""
    return hashlib.blake2b(content, digest_size=8).hexdigest()
