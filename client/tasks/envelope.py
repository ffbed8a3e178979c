"""The payload of a task's job."""

from collections.abc import Mapping
from typing import Any

import msgspec

from timeball.client.definitions.headers import ZONES_HEADER, TaskCall
from timeball.client.messages import EndedJob
from timeball.client.messages.validation import explain
from timeball.client.tasks.arguments import InvalidArguments, TypeHint
from timeball.client.values.zones import Zones, zone_hints, zones_in


class Envelope(TaskCall, frozen=True, omit_defaults=True):
    """The payload of a task's job: the task's name and its arguments by name.

    `headers` carry metadata of the call, such as a trace context. `types` restore Python types that
    the annotations do not specify, such as bytes in a `dict[str, Any]`. `sensitive` names the
    arguments that lists and logs mask. With an `ending`, the job is a reaction, and the arguments
    are those of the job that has ended.
    """

    types: list[TypeHint] = msgspec.field(default_factory=list)
    sensitive: tuple[str, ...] = ()
    ending: EndedJob | None = None

    @property
    def hints(self) -> list[TypeHint]:
        """All that restores the arguments: their `types`, and then their time zones."""
        if ZONES_HEADER not in self.headers:
            return self.types
        try:
            zones = msgspec.json.decode(self.headers[ZONES_HEADER], type=dict[str, Zones])
        except msgspec.DecodeError as error:
            raise InvalidArguments(f"{self.task}: the header {ZONES_HEADER}: {error}") from None
        # An edit of the job may have removed an argument.
        names = [name for name in zones if name in self.args]
        return self.types + [hint for name in names for hint in zone_hints(zones[name], name)]


def zones_header(arguments: Mapping[str, Any]) -> dict[str, str]:
    """Return the header for a call's arguments, if they need it. Workers of 0.25 ignore it."""
    zones = {name: found for name, value in arguments.items() if (found := zones_in(value))}
    return {ZONES_HEADER: msgspec.json.encode(zones).decode()} if zones else {}


def envelope_of(payload: object) -> Envelope:
    """Decode a payload as an `Envelope`. Raises `InvalidArguments`."""
    try:
        return msgspec.convert(payload, Envelope)
    except msgspec.ValidationError as error:
        field, detail = explain(error)
        raise InvalidArguments(
            f"the payload is not a task call ({field or 'payload'}: {detail}); create the job with "
            'task.submit, or with the payload {"task": name, "args": {...}}'
        ) from None
