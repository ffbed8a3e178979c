"""Numbers the repeats of a checkpoint's name, and notices when a replay's calls do not match them.

A name that repeats is numbered by position. If the items shift, after data or code has changed,
each call would get the value of another, which is an error. A name that is used once says which
step it is, so its value stands. The task has no name to give a call from `next_name`, such as that
of a `checkpointed` function, so `differences` judges those.

    $repeats-…   this name repeats; written before its second function runs
    $tried-…     this call has used its idempotency key and has raised; it has the call's hash
    $exact-…     by name, the hashes of the dates, floats and the like that a call's hash leaves out
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any
from uuid import UUID

from timeball.client.durable.errors import CheckpointError, CheckpointMismatch
from timeball.client.durable.observed.branches import is_ordered
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.differences import Differences
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.exits import TICKS
from timeball.client.messages import (
    MAX_CHECKPOINT_NAME,
    MAX_CHECKPOINTS,
    Checkpoint,
    clip,
    digest_of,
)
from timeball.client.messages.internal_records import EXACT, REPEATS, TRIED, is_internal
from timeball.client.values.hashes import Canonical, Hashes, canonical_hashes
from timeball.client.values.record_defaults import earlier_forms
from timeball.client.values.task_aliases import under_all_names

# A name must leave room for the highest number that a repeat can get.
MAX_NAME = MAX_CHECKPOINT_NAME - len(f"#{MAX_CHECKPOINTS}")
_NUMBERED = re.compile(r"#\d+\Z")
_MAX_NAMED = 5
_PROMPT_EXACT = 16
_EXACT_PER_VALUE = 100
_STORE_IT = (
    "If an argument is random, or comes from a clock or a database, get it from a checkpoint: "
    "otherwise the task goes on with another value than this step has used"
)
_OPT_OUT = "If the difference does not matter, make the call inside `with run.unchecked():`"


def checked_name(name: object) -> str:
    """Return a name as a plain string. Raises TypeError or ValueError."""
    if not isinstance(name, str):
        raise TypeError(
            f"the first argument of a durable call is its name, got {clip(repr(name), 80)}"
        )
    name = str.encode(name, errors="backslashreplace").decode()  # a lone surrogate cannot be sent
    if not 0 < len(name) <= MAX_NAME or is_internal(name):
        raise ValueError(
            f"a name has 1 to {MAX_NAME} characters and does not start with '$', got"
            f" {clip(repr(name), 80)}"
        )
    return name


def unnumbered(name: str) -> str:
    """Return the scoped name of a call, given its numbered one."""
    return _NUMBERED.sub("", name)


@dataclass(slots=True)
class _Use:
    branch: object
    count: int = 0
    tick: int = 0
    unfinished: DurableCall | None = None
    """The latest call of this name that ended without an outcome."""


class UsedNames:
    """The names that one call of a handler has used."""

    def __init__(self) -> None:
        self._uses: dict[str, _Use] = {}

    def number(
        self, call: DurableCall, branch: object, has_stored_end: Callable[[str], bool]
    ) -> str:
        """Return "poll", "poll#2" and so on. `branch` is the caller's asyncio task or thread."""
        name = call.scoped_name
        if (use := self._uses.get(name)) is None:
            use = self._uses[name] = _Use(branch)
        elif not is_ordered(use.branch, use.tick, branch):
            raise CheckpointError(
                f"the name {name!r} is used in concurrent branches, whose values a replay could "
                f'swap; give each branch its own names, such as f"{name} {{item}}", '
                "or its own `with run.scope(…):`"
            )
        elif use.unfinished is not None and call.may_repeat(use.unfinished):
            # If the first call's end is not stored, a replay may succeed there and never make this
            # one, so the numbers of all later calls would shift.
            if not has_stored_end(use.unfinished.name):
                raise _repeated(use.unfinished)
            # A retry keeps the key of the first try, so that a provider applies its effect once.
            call.repeats = use.unfinished.repeats or use.unfinished.name
            use.unfinished = None
        use.branch = branch
        use.tick = next(TICKS)
        use.count += 1
        # A name that looks numbered always gets a number, so that it cannot equal another's repeat.
        return name if use.count == 1 and not _NUMBERED.search(name) else f"{name}#{use.count}"

    def note_unfinished(self, call: DurableCall) -> None:
        """Record that a call has raised, or was cancelled, before it had an outcome."""
        if (use := self._uses.get(call.scoped_name)) is not None:
            use.unfinished = call


def _repeated(call: DurableCall) -> Exception:
    return CheckpointMismatch(
        f"checkpoint {call.name!r} has raised, and is called again with the same arguments. "
        "Put a durable sleep between the calls, catch the error inside the function, or let it "
        "fail the attempt, which is then retried"
    )


def _repeats_marker(name: str) -> str:
    return f"{REPEATS}{digest_of(name)}"


def tried_marker(name: str) -> str:
    """Return the name of the fact that a call without an outcome has used its key."""
    return TRIED + digest_of(name)


class CodeChanges:
    """Compares one call of a handler with the checkpoints that it began with."""

    def __init__(
        self, context: ExecutionContext, table: CheckpointTable, differences: Differences
    ) -> None:
        self._context = context
        self._table = table
        self._differences = differences
        self._first_hashes: dict[str, int] = {}
        self._has_tried = any(name.startswith(TRIED) for name in table.stored)
        self._different: dict[str, DurableCall] = {}
        """By given name, the first uses that got a value although their hash differs."""
        facts = [each.value for name, each in table.stored.items() if name.startswith(EXACT)]
        self._exact: dict[str, Any] = {name: fact[name] for fact in facts for name in fact}
        """The exact hash by a call's name. By `$` and its name: its hash and canonical hashes."""
        self._unstored_exact: dict[str, Any] = {}
        self._inexact: dict[str, DurableCall] = {}
        """By scoped name, a call that got a value although its exact hash differs."""
        self._told_apart: set[str] = set()
        """The names whose repeats differ in their hashes, so that the exact ones do not matter."""
        self._kept_items: set[str] = set()
        self._replaced_items: dict[str, str] = {}
        """By series, a call with new ids. `_kept_items` has the series with an unchanged call."""

    def note_call(self, call: DurableCall, inputs: Sequence[Any]) -> None:
        """Record that the task makes a call. Raises `CheckpointMismatch`."""
        # The first call looked like a single step, but this repeat shows that a loop has shifted.
        if (first := self._different.get(call.series or call.scoped_name)) is not None:
            self._report_shift(first)
        # A call inside `run.unchecked()` has no hash, and neither has a sleep or a receive so far.
        if not call.call_hash:
            return
        table = self._table.stored
        earlier = table.get(call.name)
        if earlier is None and self._has_tried:
            earlier = table.get(tried_marker(call.name))
        differs = _differs(call, earlier)
        is_exact = None
        if earlier is not None and differs:
            # A deploy may have renamed the child's task, which the stored hash names as it was.
            forms = under_all_names(inputs) if call.kind == "call" else [inputs]
            verdicts = (self._compare_forms(call, form, earlier) for form in forms)
            is_exact = next((each for each in verdicts if each is not None), None)
            differs = is_exact is None
        self._note_exact(call, inputs, is_exact)
        if call.name not in table:
            self._note_canonical(call, inputs)
            # Each fact costs a write, so those of a long loop share one.
            if len(self._exact) <= _PROMPT_EXACT or len(self._unstored_exact) >= _EXACT_PER_VALUE:
                self.queue_facts()
        if call.series:
            self._compare_in_series(call, inputs, differs)
        if differs and call.name in table:
            self._report(call, "was stored for", "the stored outcome is used")
            self._different[call.series or call.scoped_name] = call
            if not call.series:
                self._differences.with_other_arguments.add(call.name)
        elif call.kind == "value":
            self._note_repeat(call)
            if differs:
                self._report(call, "was tried with", "it gets the same checkpoint_key")

    def _compare_in_series(self, call: DurableCall, inputs: Sequence[Any], differs: bool) -> None:
        stored = self._table.stored.get(call.name)
        own = stored and (stored.call_hash if differs else call.call_hash)
        what = f"checkpoint {call.name!r} was stored for other arguments"
        self._differences.compare(call.call_hash, own, _call_hash, what)
        if stored is not None and stored.call_hash and all(map(_is_id, inputs[1:])):
            self._compare_item(call, differs)

    def _compare_item(self, call: DurableCall, differs: bool) -> None:
        """Refuse a loop over ids in which one is replaced. A trace id would differ in each call."""
        if not differs:
            self._kept_items.add(call.series)
        elif call.call_hash not in self._stored_hashes:
            self._replaced_items[call.series] = call.name
        if call.series in self._kept_items and (name := self._replaced_items.get(call.series)):
            self._differences.refuse(
                f"checkpoint {name!r} was stored for other arguments, so a new item would get the "
                "stored answer of another",
                f"Get a loop's items from a checkpoint. {_OPT_OUT}",
            )

    @cached_property
    def _stored_hashes(self) -> set[int | None]:
        return {each.call_hash for each in list(self._table.stored.values())}

    def _compare_forms(
        self, call: DurableCall, inputs: Sequence[Any], earlier: Checkpoint
    ) -> bool | None:
        """Compare two calls apart from fields that have their defaults.

        Returns None if they differ, and otherwise whether their exact hashes agree too.
        """
        stored = whole = Canonical(earlier.call_hash, self._exact.get(call.name))
        match self._exact.get(f"${call.name}"):
            case (earlier.call_hash, *hashes):  # else it is from a call that was dropped
                stored = Canonical(*hashes)
        own = canonical_hashes(inputs, partial(_hashes, call)) or Canonical(*_hashes(call, inputs))
        if own.matches(stored):
            return stored.exact in (None, own.exact)
        # A deploy may have given an argument's class a new field, which is no other call.
        for form in earlier_forms(inputs):
            if call.hash(form) == whole.hash:
                return whole.exact in (None, call.exact_hash(form))
        return None

    def _note_exact(self, call: DurableCall, inputs: Sequence[Any], is_exact: bool | None) -> None:
        """Such a difference is no error, because correct code may pass the current time."""
        given = call.scoped_name
        if self._first_hashes.setdefault(given, call.call_hash) != call.call_hash:
            self._told_apart.add(given)
        if given in self._told_apart or not (exact := call.exact_hash(inputs)):
            return
        known = self._exact.get(call.name)
        table = self._table.stored
        is_used = call.name in table or (self._has_tried and tried_marker(call.name) in table)
        if is_used and known not in (None, exact) and not is_exact:
            self._inexact.setdefault(given, call)
        if call.name not in table and known != exact:
            self._exact[call.name] = self._unstored_exact[call.name] = exact

    def _note_canonical(self, call: DurableCall, inputs: Sequence[Any]) -> None:
        if hashes := canonical_hashes(inputs, partial(_hashes, call)):
            # A call's name cannot start with "$", so this key collides with none.
            key = f"${call.name}"
            value = [call.call_hash, *hashes]
            if self._exact.get(key) != value:
                self._exact[key] = self._unstored_exact[key] = value

    def queue_facts(self) -> None:
        """Queue the exact hashes that are not stored."""
        hashes = self._unstored_exact
        self._unstored_exact = {}
        if hashes:
            # The first write of a name wins, so each fact needs a name that no
            # other lease has used.
            name = f"{EXACT}{self._context.token}-{digest_of(next(iter(hashes)))}"
            self._table.add_value_fact(name, hashes)

    def _note_repeat(self, call: DurableCall) -> None:
        """A replay may have lost the first item, whose name would then look as if used once."""
        given = call.scoped_name
        is_other = self._first_hashes.setdefault(given, call.call_hash) != call.call_hash
        if is_other and call.name == f"{given}#2" and call.name not in self._table.stored:
            self._table.add_value_fact(_repeats_marker(given), given)

    def _report(self, call: DurableCall, what: str, consequence: str) -> None:
        """Judge a call whose hash differs from the stored one."""
        given = call.scoped_name
        table = self._table.stored
        is_repeated = call.name != given or f"{given}#2" in table or _repeats_marker(given) in table
        if is_repeated or (call.series and (call.series != given or f"{given} 2" in table)):
            self._report_shift(call)
            return
        what = f"checkpoint {call.name!r} {what} another function or other arguments"
        if call.series:
            self._differences.warn(what, f"{_STORE_IT}. {_OPT_OUT}")
        # A difference that was tolerated before, such as a new date, explains this one too.
        elif not self._differences.has_warned:
            self._context.warn(
                f"{what}, and {consequence}. {_STORE_IT}. If this is another step, or another item "
                f"of a loop, give it another name. {_OPT_OUT}"
            )

    def _report_shift(self, call: DurableCall) -> None:
        if not call.series:
            raise CheckpointMismatch(
                f"checkpoint {call.name!r} was stored for another function or other arguments, and "
                "its name repeats, so the items have changed. Put the item in the name, as in "
                f'f"{call.given_name} {{item}}", or get the items and any random argument from a '
                f"checkpoint. {_OPT_OUT}"
            )
        self._differences.doubt(
            f"checkpoint {call.name!r} was stored for other arguments, and such calls are numbered "
            "in their order",
            f"Get the items and any random argument from a checkpoint. {_OPT_OUT}",
        )

    def warn_of_unreached(self) -> None:
        """Call this when the run has replayed all that it is going to."""
        is_news = not self._differences.has_warned
        names = [name for name in self._table.unmade_calls() if name in self._table.stored]
        if is_news and names:
            more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
            self._context.warn(
                f"the task has passed over the stored checkpoint "
                f"{', '.join(map(repr, names[:_MAX_NAMED]))}{more}. If a deploy has renamed a "
                "call, it runs again under its new name; keep names while executions are in "
                "flight. If a loop has lost an item, get its items from a checkpoint"
            )
        for given, call in list(self._inexact.items()):
            if is_news and given not in self._told_apart and given not in self._different:
                self._context.warn(
                    f"checkpoint {call.name!r} was made with another date, time, float or object "
                    f"than in an earlier run, and counts as the same call. {_STORE_IT}. If it is "
                    f"another call, put that value in its name. {_OPT_OUT}"
                )
        enqueues = self._context.started_work
        if enqueues is not None and enqueues.count and enqueues.has_unmatched:
            self._context.warn(
                "a replay has enqueued other jobs than an earlier run, or made other changes such "
                "as messages, so some may be repeats. If their arguments change between runs, "
                "make those calls in a checkpoint"
            )


def _hashes(call: DurableCall, inputs: Sequence[Any]) -> Hashes:
    return Hashes(call.hash(inputs), call.exact_hash(inputs))


def _differs(call: DurableCall, stored: Checkpoint | None) -> bool:
    if stored is None or stored.kind != call.kind:
        return False
    # 0 is stored for an unchecked call, and by a server before 0.11.0.
    return stored.call_hash not in (0, call.call_hash)


def _call_hash(stored: Checkpoint) -> int:
    return stored.call_hash


def _is_id(argument: object) -> bool:
    """Texts and records are none, as they may hold live data. A keyword comes as a tuple."""
    if isinstance(argument, tuple):
        return all(map(_is_id, argument))
    if isinstance(argument, str):
        return " " not in argument
    return argument is None or isinstance(argument, int | UUID)
