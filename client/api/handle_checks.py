"""Explains the mistakes that users of other task queues make with a job's or workflow's handle."""

from __future__ import annotations

import sys
from functools import partial
from types import FunctionType
from typing import Any

from timeball.client.messages import hints
from timeball.client.runtime.mistakes import is_called_by_user, warn_of_mistake

_POLLING_READS = 10


class _Status:
    """The field `status`, which warns if it is polled or can only be "created".

    A handle's `status_may_differ`, if it has one, returns whether it can be anything else.
    """

    def __init__(self, slot: Any) -> None:
        self._slot = slot

    def __get__(self, handle: object, owner: type | None = None) -> Any:
        if handle is None:
            return self
        fields = vars(handle)
        # A job's handle is a frozen struct, which has the field in a slot. A workflow's has it in
        # its dict.
        status = self._slot.__get__(handle) if self._slot else fields["status"]
        # Debuggers and serializers read every field, without naming it.
        if is_called_by_user() and "status" in sys._getframe(1).f_code.co_names:
            fields["status_reads"] = reads = fields.get("status_reads", 0) + 1
            is_news = status != "created" or fields.get("status_may_differ", lambda: False)()
            if reads >= _POLLING_READS or not is_news:
                warn_of_mistake(
                    "a handle's status is the outcome of the enqueue, and never changes; call "
                    "state() to see whether the job has run"
                )
        return status

    def __set__(self, handle: object, status: str) -> None:
        vars(handle)["status"] = status


class _BoundState(partial[Any]):
    def __eq__(self, other: object) -> bool:
        if isinstance(other, str):
            warn_of_mistake('state is a method; write state() == "succeeded", for example')
        return self is other

    # Defining `__eq__` would otherwise make the bound method unhashable.
    __hash__ = object.__hash__


class _State:
    """The method `state`, which warns if it is compared instead of called.

    To `inspect` and `mock.create_autospec` it still looks like its function.
    """

    __class__ = FunctionType  # type: ignore[assignment]

    def __init__(self, method: Any) -> None:
        self._method = method
        self.__doc__ = method.__doc__

    def __getattr__(self, name: str) -> Any:
        return getattr(self._method, name)

    def __call__(self, handle: object) -> Any:
        return self._method(handle)

    def __get__(self, handle: object, owner: type | None = None) -> Any:
        return self._method if handle is None else _BoundState(self._method, handle)


def explain_mistakes(*classes: type[Any]) -> None:
    """Add the warnings and hints to these classes of handles."""
    for cls in classes:
        hints.explain_attributes(cls, "a job", hints.JOB_ATTRIBUTES)
        cls.status = _Status(getattr(cls, "status", None))
        cls.state = _State(cls.state)
        for name in vars(cls).keys() & {"result", "cancel", "reschedule"}:
            setattr(cls, name, hints.explains_keywords(getattr(cls, name)))
