"""Recognises a keyed call that differs from the first only in arguments that have their defaults.

A fingerprint covers the arguments as they were passed, so no deploy changes it. Only the client
knows the defaults, and names in a header the arguments that equal theirs. On a conflict the repeat
is spelled like the first call, and takes that fingerprint if it is the stored one.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Any

import msgspec
from msgspec.structs import replace

from timeball.client.definitions.headers import DEFAULTS_HEADER, headers_in
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.state.apply.jobs import name_of_key
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import NewJob

Call = dict[str, Any]
_ARGUMENTS = ("args", "types")


def as_repeat(
    state: StateMachine, job: NewJob, call: Call, fingerprint_of: Callable[[Call], bytes]
) -> NewJob:
    """Return a job whose key is taken, with the holder's fingerprint if it makes the same call."""
    key = state.keys.find(name_of_key(job), state.log_time_ms)
    holder = None if key is None else state.job(key.covering_job())
    first = None if holder is None else msgspec.msgpack.decode(holder.payload)
    for spelled in _spellings(call, first):
        repeat = replace(job, fingerprint=fingerprint_of(spelled))
        if not state.reuses_key(repeat):
            return repeat
    return job


def _spellings(call: Call, first: Any) -> Iterator[Call]:
    """Yield other forms of a call. `first` is None if the key's job has left memory."""
    if not _has_named_arguments(call):
        return
    if called_task(first) and _has_named_arguments(first):
        only_here = _defaults_of(call) - first.get("args", {}).keys()
        only_there = _defaults_of(first) - call.get("args", {}).keys()
        if _arguments(call, only_here) == _arguments(first, only_there):
            yield _with_arguments(call, _arguments(first, ()))
    if names := _defaults_of(call):
        yield _with_arguments(call, _arguments(call, names))


def _has_named_arguments(call: Call) -> bool:
    """A program may have written the payload by hand."""
    hints = call.get("types", [])
    are_hints = type(hints) is list and all(type(x) is list and len(x) > 1 for x in hints)
    return type(call.get("args", {})) is dict and are_hints


def _defaults_of(call: Call) -> set[str]:
    return set(headers_in(call).get(DEFAULTS_HEADER, "").split())


def _arguments(call: Call, left_out: Collection[str]) -> Call:
    """Return a call's arguments and their type hints. As in a payload, neither is empty."""
    args = {name: value for name, value in call.get("args", {}).items() if name not in left_out}
    hints = [hint for hint in call.get("types", ()) if str(hint[1]) not in left_out]
    return {field: value for field, value in zip(_ARGUMENTS, (args, hints), strict=True) if value}


def _with_arguments(call: Call, arguments: Call) -> Call:
    return {field: value for field, value in call.items() if field not in _ARGUMENTS} | arguments
