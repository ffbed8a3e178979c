"""A job's arguments as lists and notifications show them."""

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from timeball.client.messages import describe_reference, is_reference
from timeball.cluster.search.arguments import MASK, MAX_DECODED_BYTES, Hidden, arguments_of, marked
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.run_facts import payload_of

MAX_SUMMARY: Final = 120
_MAX_SUMMARY_TEXT: Final = 40
_INPUTS: Final = "$inputs"
"""Names the arguments of a workflow step that its parents' results fill."""
_FROM_PARENT = sentinel("_FROM_PARENT")


def marked_payload(state: StateMachine, execution: Execution) -> bytes:
    """Return an execution's payload, in which all sensitive arguments are listed as such."""
    # A job may be older than its task's declaration, or come from a caller that lacks the code.
    return marked(state.declarations.tasks.sensitive, execution.job.queue, payload_of(execution))


def summarize(packed: bytes) -> str:
    """Return a payload's arguments as one short line, such as `order=1042, card=***`."""
    # A list summarizes many jobs on the event loop, so a large payload is not decoded.
    if len(packed) > MAX_DECODED_BYTES:
        return f"<{len(packed)} bytes>"
    arguments = arguments_of(packed)
    if arguments is None:
        return ""
    inputs = arguments.get(_INPUTS) if type(arguments) is dict else None
    if type(inputs) is dict:
        given = {name: value for name, value in arguments.items() if name != _INPUTS}
        arguments = given | dict.fromkeys(inputs, _FROM_PARENT)
    # The value is in the object store, which the node does not read.
    if is_reference(arguments):
        return describe_reference(arguments)
    text = ""
    # The pieces are lazy, so a long or deeply nested value is rendered only as far as it is shown.
    for piece in _pairs(arguments) if type(arguments) is dict else _pieces(arguments):
        text += piece
        if len(text) > MAX_SUMMARY:
            return text[: MAX_SUMMARY - 1] + "…"
    return text


def _pairs(values: dict[str, Any]) -> Iterator[str]:
    for place, (name, value) in enumerate(values.items()):
        yield f"{', ' if place else ''}{_shortened(str(name))}="
        yield from _pieces(value)


def _pieces(value: Any) -> Iterator[str]:
    if is_reference(value):
        yield describe_reference(value)
    elif type(value) is dict:
        yield "{"
        yield from _pairs(value)
        yield "}"
    elif type(value) is list:
        yield "["
        for place, item in enumerate(value):
            yield ", " if place else ""
            yield from _pieces(item)
        yield "]"
    elif type(value) is str:
        yield f'"{_shortened(value)}"'
    elif type(value) is bytes:
        yield f"<{len(value)} bytes>"
    elif type(value) is Hidden:
        yield MASK
    elif value is _FROM_PARENT:
        yield "<from an earlier step>"
    else:
        yield msgspec.json.encode(value, enc_hook=repr).decode()


def _shortened(text: str) -> str:
    """Shorten a text, and escape quotes and whatever could act on a terminal."""
    if len(text) > _MAX_SUMMARY_TEXT:
        text = text[: _MAX_SUMMARY_TEXT - 1] + "…"
    text = text.replace("\\", "\\\\").replace('"', '\\"')
    if text.isprintable():
        return text
    return "".join([one if one.isprintable() else ascii(one)[1:-1] for one in text])
