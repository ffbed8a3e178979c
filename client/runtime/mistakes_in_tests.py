"""Fails a test for a warning that a filter has made an error, and that a worker would swallow."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct


class RunningTest(Struct, eq=False):
    """A test whose fixture raises `error` at its end."""

    has_workers: bool
    error: Warning | None = None


_tests: list[RunningTest] = []


def running_test() -> RunningTest | None:
    """Return the test of the innermost `reporting_to_test`, if any."""
    innermost = _tests[-1:]  # a copy, because another thread may empty the list
    return innermost[0] if innermost else None


@contextmanager
def reporting_to_test(*, has_workers: bool = False) -> Iterator[None]:
    """Enable `report_to_test`. At the end, raise a warning that a filter has made an error.

    With `has_workers`, that includes one that has failed an attempt, which a retry would hide.
    """
    _tests.append(test := RunningTest(has_workers))
    try:
        yield
    finally:
        _tests.remove(test)
    if test.error is not None:
        raise test.error
