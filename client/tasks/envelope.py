"""The payload of a task's job."""

import msgspec

from timeball.client.definitions.headers import TaskCall
from timeball.client.messages import EndedJob
from timeball.client.messages.validation import explain
from timeball.client.tasks.arguments import InvalidArguments, TypeHint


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
