"""Checks a task's `debounce` option against its function, which the cluster cannot do."""

from __future__ import annotations

import inspect

from timeball.client.messages import Debounce
from timeball.client.messages.validation import suggestion


def check_debounce(debounce: object, signature: inspect.Signature, task: str) -> None:
    """Raise TypeError for a mistake. A misspelled name in `per` would merge unrelated calls."""
    if debounce is None:
        return
    if not isinstance(debounce, Debounce):
        raise TypeError(f"task {task!r}: debounce takes Debounce(delay_ms=...), got {debounce!r}")
    key: object = debounce.key
    if not isinstance(key, str):
        raise TypeError(
            f"task {task!r}: the debounce key must be a string, got {key!r}; write "
            'Debounce(delay_ms=...), with per="name" for one run per value of an argument'
        )
    if debounce.delay_ms is None:
        raise TypeError(f"task {task!r}: Debounce needs delay_ms")
    parameters = signature.parameters
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return
    for path in debounce.paths:
        name = path.partition(".")[0]
        if name not in parameters:
            raise TypeError(
                f"task {task!r}: debounce is per {name!r}, but the function has no such "
                f"parameter{suggestion(name, parameters)}"
            )
