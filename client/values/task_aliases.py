"""The aliases of the tasks in this process, by which stored data may name a renamed task."""

from collections.abc import Iterable, Iterator
from itertools import islice, product
from typing import Any

from timeball.client.definitions.headers import is_call

_MAX_FORMS = 64
_names: dict[str, dict[str, None]] = {}
"""By a task's name, that name and its aliases."""


def record_aliases(name: str, aliases: Iterable[str]) -> None:
    """Remember the earlier names of a task."""
    _names.setdefault(name, {name: None}).update(dict.fromkeys(aliases))


def renamed_tasks() -> list[list[str]]:
    """Return all names of each task that has aliases."""
    return [list(names) for names in list(_names.values())]


def under_all_names(request: Any) -> Iterator[Any]:
    """Yield a decoded request, and then what it was before its tasks were renamed."""
    # A replay compares calls by hashes that include the task's name, so it tries each form.
    yield request
    tasks = [task for task in dict.fromkeys(_tasks_in(request)) if task in _names]
    # The first combination is the current names, which the request already has.
    for names in islice(product(*(_names[task] for task in tasks)), 1, _MAX_FORMS):
        yield _renamed(request, dict(zip(tasks, names, strict=True)))


def _tasks_in(value: Any) -> Iterator[str]:
    if is_call(value):
        yield value["task"]
    elif type(value) is list:
        for each in value:
            yield from _tasks_in(each)


def _renamed(value: Any, names: dict[str, str]) -> Any:
    if is_call(value):
        return {**value, "task": names.get(value["task"], value["task"])}
    return [_renamed(each, names) for each in value] if type(value) is list else value
