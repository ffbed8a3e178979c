"""`Step`, a call of a task within a workflow, and `Graph`, which names and orders steps.

A step's arguments may refer to its parents' results, which its worker fills in. For that, the
envelope's `args` have one more key, `INPUTS`. For each argument it holds positions in the step's
`after`, so that even a fan-in of 10,000 takes a few bytes:

    "page": 0                           the result of the first parent
    "pages": [[1, 4], [0, 1]]           a list: parents 1, 2, 3 and 0
    "counts": {"of": 0, "task": "n"}    a list: the steps of task n that the first parent added

It is a key of `args`, not a field of the envelope, so that a worker of an earlier release fails the
attempt instead of running the task without those arguments.
"""

import re
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import Any, NoReturn, Protocol, Self, cast, get_args, overload

import msgspec

from timeball.client.hooks.enqueue import OutgoingCall
from timeball.client.messages import NewStep, ParentResult, When
from timeball.client.values.task_aliases import renamed_tasks

INPUTS = "$inputs"

_LABEL = re.compile(r"[A-Za-z0-9_.:-]{1,63}")


class Added(msgspec.Struct, frozen=True):
    """The steps of one task that the parent at a position has added."""

    of: int
    task: str


Input = int | list[tuple[int, int]] | Added


def base_name(task: str) -> str:
    """Return the part of a step's name that its task determines. A label follows after ":"."""
    # In a step's name, ":" starts the label and "/" follows the step that has added it, so a task's
    # name must bring in neither.
    return re.sub(r"\A[.-]|[^A-Za-z0-9_.-]", "_", task[-64:])


def _base_names_like(base: str) -> set[str]:
    """Let `outputs_of` find the steps of a task that was renamed while their workflow ran."""
    groups = [set(map(base_name, names)) for names in renamed_tasks()]
    return {base}.union(*(bases for bases in groups if base in bases))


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
    # The cluster lists each parent of `after` in order, followed by the steps that it has added,
    # which are named "PARENT/…". Positions count only the former.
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
                tasks = _base_names_like(wanted.task)
                selected[name] = [one for one in added[wanted.of] if _task_of(one) in tasks]
            else:
                selected[name] = [direct[at] for bounds in wanted for at in range(*bounds)]
    except IndexError, msgspec.ValidationError:
        raise ValueError(f"{INPUTS} does not match the step's {len(direct)} parents") from None
    return selected


def _task_of(parent: ParentResult) -> str:
    return parent.step.rpartition("/")[2].partition(":")[0]


class Returning[T](Protocol):
    """A task whose function returns a `T`."""

    name: str

    @property
    def _result_type(self) -> Callable[..., Any]: ...
    def __call__(self, *args: Any, **kwargs: Any) -> T: ...


class Step[T]:
    """One call of a task in a workflow. Create it with `Task.step`."""

    def __init__(
        self,
        task: str,
        job: NewStep,
        parents: Iterable[Step[Any]],
        decode: Callable[..., T],
        call: OutgoingCall | None = None,
    ) -> None:
        self._task = task
        self._job = job
        self._call = call or OutgoingCall(None, job)
        # The order matters: `INPUTS` has positions in it, so `after` only ever appends.
        self._parents = dict.fromkeys(parents)
        self._decode = decode
        self._when: When = "success"
        self._label = ""

    def __repr__(self) -> str:
        return f"<step {self._task}{':' if self._label else ''}{self._label}>"

    @property
    def output(self) -> T:
        """Stands for this step's result as an argument of another step, which then waits for it.

        Pass it as a whole argument, or in a list that holds only outputs. It has the result's type
        for a type checker, but is not the value.

        A step's worker holds all the outputs that the step takes in memory. If an output holds
        values that JSON cannot express, and the parameter's annotation differs from the parent's
        return type, that worker must import the parent's task too.
        """
        return cast("T", Output(self, self._decode))

    @overload
    def outputs_of[R](self, task: Returning[Coroutine[Any, Any, R]], /) -> list[R]: ...
    @overload
    def outputs_of[R](self, task: Returning[R], /) -> list[R]: ...
    def outputs_of(self, task: Returning[Any], /) -> Any:
        """Like `output`, for the results of the steps of `task` that this one adds at run time."""
        return Output(self, task._result_type, base_name(task.name))

    def after(self, *parents: Steps, when: When | None = None) -> Self:
        """Make this step wait for these steps too, and return it.

        Args:
            *parents: Steps, or lists of steps.
            when: Once all its parents have ended, it runs if they all succeeded ("success", the
                default), if one failed ("failure"), or in any case ("always").
        """
        if when is not None and when not in get_args(When):
            raise ValueError(f"when must be 'success', 'failure' or 'always', got {when!r}")
        self._parents |= dict.fromkeys(flatten(parents))
        self._when = when or self._when
        return self

    def labelled(self, label: str) -> Self:
        """Name this step "TASK:LABEL" instead of "TASK", "TASK:2" and so on, and return it."""
        if not isinstance(label, str) or not _LABEL.fullmatch(label):
            raise ValueError(
                "a label is a string of 1 to 63 ASCII letters, digits, '_', '.', ':' or '-', "
                f"got {label!r}"
            )
        self._label = label
        return self


Steps = Step[Any] | Iterable[Step[Any]]


def decoder_of[T](step: Step[T]) -> Callable[..., T]:
    """Return the function that decodes a step's result."""
    return step._decode


def flatten(items: Iterable[Steps]) -> Iterator[Step[Any]]:
    """Yield steps, and those in lists. Raises TypeError for anything else."""
    for item in items:
        many = isinstance(item, Iterable) and not isinstance(item, str | Output)
        steps = cast("Iterable[object]", item) if many else (item,)
        for step in steps:
            if not isinstance(step, Step):
                raise TypeError(f"expected a step, as made by task.step(...), got {step!r}")
            yield step


class Output:
    """A placeholder for a step's result, or for those of the steps of `added_task` that it adds."""

    __slots__ = ("added_task", "returns", "step")

    def __init__(self, step: Step[Any], returns: Any, added_task: str | None = None) -> None:
        self.step = step
        self.returns = returns
        """The `ResultType` of the task whose result this is."""
        self.added_task = added_task

    def __repr__(self) -> str:
        return f"<output of {self.step!r}>"

    # Steps are known by identity, so a copied output would add a second step to the workflow.
    def __deepcopy__(self, _: object) -> Self:
        return self

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(self._explanation())

    def _refuse(self, *_: object) -> NoReturn:
        raise TypeError(self._explanation())

    def _explanation(self) -> str:
        return (
            f"the result of {self.step!r} does not exist until the workflow runs; pass its output "
            "as a whole argument of another step, or in a list that holds only outputs"
        )

    # To a type checker an output is the result. Without these, `if step.output` or an f-string
    # would silently use the placeholder.
    __bool__ = __str__ = __format__ = __iter__ = __len__ = __getitem__ = _refuse
    __add__ = __radd__ = __eq__ = __lt__ = __gt__ = _refuse


def take_outputs(arguments: dict[str, Any]) -> tuple[dict[str, Input], list[Step[Any]]]:
    """Remove the arguments that are outputs. Return their references, and the parents they name."""
    positions: dict[Step[Any], int] = {}
    inputs: dict[str, Input] = {}

    def position(output: Output) -> int:
        return positions.setdefault(output.step, len(positions))

    for name, value in list(arguments.items()):
        if isinstance(value, Output):
            at = position(value)
            inputs[name] = at if value.added_task is None else Added(at, value.added_task)
        elif isinstance(value, list | tuple) and value and all(map(_is_single_output, value)):
            inputs[name] = as_ranges(map(position, value))
        else:
            continue
        del arguments[name]
    return inputs, list(positions)


def _is_single_output(value: object) -> bool:
    return isinstance(value, Output) and value.added_task is None


def calls_of(steps: Mapping[str, NewStep], known: Mapping[str, OutgoingCall]) -> list[OutgoingCall]:
    """Return rendered steps with the tasks that made them, to be prepared for sending."""
    calls = []
    for name, job in steps.items():
        call = known.get(name)
        if call:
            calls.append(OutgoingCall(call.task, job, call.arguments))
        else:
            calls.append(OutgoingCall(None, job))
    return calls


class Graph:
    """Gives steps their names, and renders them as `NewStep`s, parents first."""

    def __init__(self) -> None:
        self.names: dict[Step[Any], str] = {}
        self.calls: dict[str, OutgoingCall] = {}
        self._taken: set[str] = set()
        self._numbers: Counter[str] = Counter()

    def add(self, steps: Iterable[Step[Any]]) -> dict[str, NewStep]:
        """Render these steps and their ancestors, except those already added.

        Raises ValueError for a cycle or a repeated name.
        """
        rendered = {}
        for step in self._parents_first(steps):
            self.names[step] = name = self._name(step)
            self.calls[name] = step._call
            after = tuple(self.names[parent] for parent in step._parents)
            rendered[name] = msgspec.structs.replace(step._job, after=after, when=step._when)
        return rendered

    def reserve(self, names: Iterable[str]) -> None:
        """Reserve the names of steps that are already rendered. Raises ValueError."""
        for name in names:
            self._take(name)

    def _name(self, step: Step[Any]) -> str:
        base = base_name(step._task)
        if step._label:
            return self._take(f"{base}:{step._label}")
        self._numbers[base] += 1
        number = self._numbers[base]
        return self._take(base if number == 1 else f"{base}:{number}")

    def _take(self, name: str) -> str:
        if name in self._taken:
            raise ValueError(f"two steps are named {name!r}; give one of them another label")
        self._taken.add(name)
        return name

    def _parents_first(self, steps: Iterable[Step[Any]]) -> Iterator[Step[Any]]:
        """Search depth first, without recursion: a chain may have thousands of steps."""
        path: dict[Step[Any], None] = {}
        pending = [iter(steps)]
        while pending:
            step = next(pending[-1], None)
            if step is None:
                pending.pop()
                if path:
                    yield path.popitem()[0]
            elif step in path:
                cycle = [*list(path)[list(path).index(step) :][:10], step]
                raise ValueError(f"the steps form a cycle: {' after '.join(map(repr, cycle))}")
            elif step not in self.names:
                path[step] = None
                pending.append(iter(step._parents))
