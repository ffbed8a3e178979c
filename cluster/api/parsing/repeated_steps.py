"""Finds steps that share a name. Decoding a map keeps only the last of them, which loses a step.

The body is read a second time, without building its steps. Only requests with steps pay for that.
"""

import codecs
import operator
from collections import Counter
from typing import Any

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.messages import clip
from timeball.cluster.api.calls.call import ApiCall


class _Name(str):
    """A map key that equals only itself, so that a decoded map keeps every entry."""

    __slots__ = ()
    __eq__ = object.__eq__
    __hash__ = object.__hash__


class _Holder(msgspec.Struct):
    steps: dict[_Name, msgspec.Raw] | None = None


class _NamedJob(msgspec.Struct):
    job: _Holder | None = None
    """Missing in the follow-up `jobs` of a completion."""


class _Body(_Holder):
    items: list[_Holder] = []
    jobs: list[_NamedJob] | None = None


# msgspec calls the hook with the type and the value, so this builds a `_Name` from each key.
_call: Any = operator.call
_json = msgspec.json.Decoder(_Body, dec_hook=_call)
_msgpack = msgspec.msgpack.Decoder(_Body, dec_hook=_call)


def repeated_name_errors(call: ApiCall) -> dict[int, InvalidRequest]:
    """Return an error for each item of a batch that repeats a name. Any other body is item 0.

    The body must already have been decoded as its message.
    """
    request = call.request
    try:
        if request.body_format == "json":
            body = _json.decode(request.body.removeprefix(codecs.BOM_UTF8))
        else:
            body = _msgpack.decode(request.body)
    except RecursionError:  # the value that is nested so deeply is refused when it is parsed
        return {}
    errors = {}
    named = [each.job for each in body.jobs or () if each.job]
    # Steps come in a batch of completions, in the named jobs of a file, or in the body itself.
    for place, holder in enumerate(body.items or named or [body]):
        # Plain strings compare by value again.
        names = list(map(str, holder.steps or ()))
        if len(set(names)) < len(names):
            name = next(name for name, count in Counter(names).items() if count > 1)
            detail = f"more than one step is named {clip(name, 140)!r}: give each step its own name"
            errors[place] = InvalidRequest.at("steps", detail)
    return errors


def require_unique_names(call: ApiCall) -> None:
    """Raise InvalidRequest if the body's `steps` repeat a name."""
    if errors := repeated_name_errors(call):
        raise errors[min(errors)]
