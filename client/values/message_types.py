"""Restores a message whose receiver names another type than its sender has used.

The sender does not know the receiver's annotation, and the members of a union may have equal
fields. So a list or a dict travels with the *classes* of the records in it: a class's name, "" for
plain data, or a list with the classes of each item, which has one entry if they are all the same.

    [Rejected("bob"), Rejected("eve")]       ["Rejected"]
    {"by": "ann", "votes": [Yes(), No()]}    ["", ["Yes", "No"]]
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import cycle
from typing import Any, get_origin

from timeball.client.runtime.containers import DICT_TYPES, SEQUENCE_TYPES
from timeball.client.values.annotations import is_typed_dict
from timeball.client.values.plain import CHOICE, TypeHint, retyped
from timeball.client.values.rewriting import alternatives, annotated_part, replace_part

_PLAIN = frozenset({str, int, float, bool, type(None)})


def classes_of(value: Any) -> Any:
    """Return the classes within a value, down to its outermost records."""
    if type(value) not in (*SEQUENCE_TYPES, *DICT_TYPES):
        return "" if type(value) in _PLAIN else type(value).__name__
    items = list(map(classes_of, value.values() if type(value) in DICT_TYPES else value))
    if all(each == items[0] for each in items):
        del items[1:]
    return items if any(items) else ""


def class_hints(classes: Any, plain: Any, path: tuple[str | int, ...] = ()) -> Iterator[TypeHint]:
    """Yield a hint for each record that `classes_of` has found."""
    if isinstance(classes, str) and classes:
        yield [CHOICE + classes, "result", *path]
    elif isinstance(classes, list) and isinstance(plain, list | dict):
        steps = plain if isinstance(plain, dict) else range(len(plain))
        for step, inner in zip(steps, cycle(classes), strict=False):
            yield from class_hints(inner, plain[step], (*path, step))


def with_fitting_hints(
    value: Any, kind: Any, hints: Sequence[TypeHint], choices: Mapping[str, type]
) -> Any:
    """Apply each hint whose outcome the annotation `kind` allows at that place."""
    for hint in hints:
        with suppress(LookupError, TypeError, ValueError, AttributeError):  # it has another shape
            name, _, *path = hint
            part, annotation = annotated_part(value, kind, path)
            if name == CHOICE + type(part).__name__:
                continue
            restored = retyped(part, str(name), choices)
            if any(_allows(each, restored) for each in alternatives(annotation)):
                value = replace_part(value, path, lambda _: restored)  # noqa: B023 (called at once)
    return value


def _allows(annotation: Any, value: Any) -> bool:
    cls = get_origin(annotation) or annotation
    if cls is Any:
        return True
    return isinstance(cls, type) and not is_typed_dict(cls) and isinstance(value, cls)
