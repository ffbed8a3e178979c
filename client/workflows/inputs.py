"""How a step's arguments refer to its parents' results, and how its worker fills them in.

The envelope's `args` have one more key, `INPUTS`. For each argument it holds positions in
the step's `after`, so that even a fan-in of 10,000 takes a few bytes:

    "page": 0                           the result of the first parent
    "pages": [[1, 4], [0, 1]]           a list: parents 1, 2, 3 and 0
    "counts": {"of": 0, "task": "n"}    a list: the steps of task n that the first parent added

It is a key of `args`, not a field of the envelope, so that a worker of an earlier release fails the
attempt instead of running the task without those arguments.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from timeball.client.messages import ParentResult

INPUTS = "$inputs"


class Added(msgspec.Struct, frozen=True):
    """The steps of one task that the parent at a position has added."""

    of: int
    task: str


Input = int | list[tuple[int, int]] | Added


def base_name(task: str) -> str:
    """Return the part of a step's name that its task determines. A label follows after ":"."""
    return re.sub(r"\A[.-]|[^A-Za-z0-9_.-]", "_", task[-64:])


_renamed: dict[str, set[str]] = {}
"""For the base name of a task or of an alias, all base names of that task."""


def record_aliases(names: Iterable[str]) -> None:
    """Let `outputs_of` find the steps of a task that was renamed while their workflow ran."""
    bases = set(map(base_name, names))
    for base in bases:
        _renamed.setdefault(base, set()).update(bases)


def as_ranges(positions: Iterable[int]) -> list[tuple[int, int]]:
    """Merge consecutive positions into half-open ranges."""
    ranges: list[tuple[int, int]] = []
    for position in positions:
        if ranges and ranges[-1][1] == position:
            ranges[-1] = ranges[-1][0], position + 1
        else:
            ranges.append((position, position + 1))
    return ranges


def select(
    inputs: Any, parents: Sequence[ParentResult]
) -> dict[str, ParentResult | list[ParentResult]]:
    """Return the parents that each argument refers to. Raises ValueError if one does not exist."""
    direct: list[ParentResult] = []
    added: list[list[ParentResult]] = []
    for parent in parents:
        if direct and parent.step.startswith(f"{direct[-1].step}/"):
            added[-1].append(parent)
        else:
            direct.append(parent)
            added.append([])
    selected: dict[str, ParentResult | list[ParentResult]] = {}
    try:
        for name, wanted in msgspec.convert(inputs, dict[str, Input]).items():
            if isinstance(wanted, int):
                selected[name] = direct[wanted]
            elif isinstance(wanted, Added):
                tasks = _renamed.get(wanted.task, {wanted.task})
                selected[name] = [one for one in added[wanted.of] if _task_of(one) in tasks]
            else:
                selected[name] = [direct[at] for bounds in wanted for at in range(*bounds)]
    except (IndexError, msgspec.ValidationError):
        raise ValueError(f"{INPUTS} does not match the step's {len(direct)} parents") from None
    return selected


def _task_of(parent: ParentResult) -> str:
    return parent.step.rpartition("/")[2].partition(":")[0]
