"""Compares the arguments of a replay's calls with those that they were stored for.

A step's function may be renamed, so its arguments are compared under the name that it had (see
`origins`), and in each spelling (see `spellings`). A call's hash leaves out times, floats and
objects, which correct code may compute again (see `hashes`). A date counts where it is the item of
a loop: where nothing else tells the calls of one name apart. Today's date is the same in all of
them, so it never counts.

    $tried-…     this call has used its idempotency key and has raised; it has the call's hash
    $exact-…     by name, the hash of a call's dates; by "$" and the name, its canonical hashes
"""

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import chain, count, takewhile
from typing import Any

from timeball.client.durable.base.continued_runs import with_earlier_ids
from timeball.client.durable.base.variables import UNCHECKED_HASH
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.differences import Differences, in_words
from timeball.client.durable.record.origins import function_of
from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.messages import Checkpoint, digest_of
from timeball.client.messages.internal_records import EXACT, TRIED
from timeball.client.values.hashes import Canonical, Hashes, canonical_hashes
from timeball.client.values.record_defaults import earlier_forms, without_new_types
from timeball.client.values.task_aliases import under_all_names

_PROMPT_FACTS = 16
_HASHES_PER_VALUE = 100


def tried_marker(name: str) -> str:
    """Return the name of the fact that a call without an outcome has used its key."""
    return TRIED + digest_of(name)


class Arguments(RunPart):
    """Compares one call of a handler with the checkpoints that it began with."""

    def __init__(self, core: RunCore, differences: Differences) -> None:
        super().__init__(core)
        self._differences = differences
        self._has_tried = any(name.startswith(TRIED) for name in self._table.stored)
        facts = [each.value for name, each in self._table.stored.items() if name.startswith(EXACT)]
        self._hashes: dict[str, Any] = {name: fact[name] for fact in facts for name in fact}
        self._unstored: dict[str, Any] = {}
        self._first: dict[str, tuple[int, int]] = {}
        """By scoped name, the hash of its first call and that of its dates."""
        self._told_apart: set[str] = set()
        """The names whose calls differ in their hashes, so that their dates do not matter."""
        self._other_dates: dict[str, DurableCall] = {}
        """By scoped name, the first call that was stored with other dates."""
        self._functions: dict[str, set[str]] = {}
        """By scoped name, the functions of its stored calls."""

    def note_call(self, call: DurableCall, inputs: Sequence[Any]) -> None:
        """Record that the task makes a call that has a hash. Park the run if it differs."""
        table = self._table.stored
        earlier = table.get(call.name)
        if earlier is None and self._has_tried:
            # Another item would get the same idempotency key, and its provider would drop it.
            earlier = table.get(tried_marker(call.name))
        spelled = inputs
        if earlier is not None and not self._is_same(call, inputs, earlier):
            same = (x for x in call.spellings() if self._has_same_inputs(call, x, earlier))
            if (spelled := next(same, inputs)) is inputs:
                self._report(call, "other arguments")
        self._note_dates(call, spelled, earlier is not None)
        if call.name not in table:
            self._note_canonical(call, inputs)
            # Each fact costs a write, so those of a long loop share one.
            if len(self._hashes) <= _PROMPT_FACTS or len(self._unstored) >= _HASHES_PER_VALUE:
                self.queue_facts()

    def _report(self, call: DurableCall, how: str) -> None:
        is_repeated = call.name != call.scoped_name or f"{call.name}#2" in self._table.stored
        # A clean-up must get to its `finally` blocks, but not with the values of other items.
        if is_repeated or not self._context.cleaning_up:
            self._differences.report(in_words(call), how, arguments_key(call.name))

    def _is_same(self, call: DurableCall, inputs: Sequence[Any], earlier: Checkpoint) -> bool:
        # Another kind is reported by `CallRunner`. An agent's calls have the hash 0.
        if earlier.call_hash in (call.call_hash, 0, UNCHECKED_HASH) or earlier.kind != call.kind:
            return True
        return self._has_same_inputs(call, inputs, earlier)

    def _has_same_inputs(
        self, call: DurableCall, inputs: Sequence[Any], earlier: Checkpoint
    ) -> bool:
        forms: Iterable[Sequence[Any]] = [inputs]
        if call.kind == "call":
            # A deploy may have renamed the child's task, which the stored hash names as it was.
            forms = under_all_names(inputs)
        elif call.function_name and not self._is_of_other_repeat(call):
            forms = [inputs, [function_of(earlier, call), *inputs[1:]]]
        context = self._context
        forms = (
            x for form in forms for x in with_earlier_ids(form, context.delivery, context.notes)
        )
        return any(self._has_same_fields(call, form, earlier) for form in forms)

    def _is_of_other_repeat(self, call: DurableCall) -> bool:
        """A function that its name is stored with is not renamed, but has changed its place."""
        given = call.scoped_name
        if given not in self._functions:
            names = (given if number == 1 else f"{given}#{number}" for number in count(1))
            repeats = map(
                self._table.delivered.get, takewhile(self._table.delivered.__contains__, names)
            )
            self._functions[given] = {function_of(each, call) for each in repeats if each}
        return call.function_name in self._functions[given]

    def _has_same_fields(
        self, call: DurableCall, inputs: Sequence[Any], earlier: Checkpoint
    ) -> bool:
        """Compare two calls apart from fields that have their defaults."""
        stored = Canonical(earlier.call_hash, None)
        match self._hashes.get(f"${call.name}"):
            case (earlier.call_hash, *hashes):  # else it is from a call that was dropped
                stored = Canonical(*hashes)
        own = canonical_hashes(inputs, partial(_hashes, call)) or Canonical(call.hash(inputs), None)
        if own.matches(stored):
            return True
        # A deploy may have given an argument's class a new field, which is no other call.
        forms = earlier_forms(inputs)
        if (released := without_new_types(inputs)) is not None:
            forms = chain([released], forms, earlier_forms(released))
        return any(call.hash(form) == earlier.call_hash for form in forms)

    def _note_dates(self, call: DurableCall, inputs: Sequence[Any], is_used: bool) -> None:
        given = call.scoped_name
        if given in self._told_apart:
            return
        dates = call.exact_hash(inputs, only_dates=True)
        first_hash, first_dates = self._first.setdefault(given, (call.call_hash, dates))
        if first_hash != call.call_hash:
            self._told_apart.add(given)
            return
        if not dates:
            return
        known = self._hashes.get(call.name)
        # Earlier releases have stored the hash of all that the call's own leaves out.
        if is_used and known not in (None, dates) and known != call.exact_hash(inputs):
            self._other_dates.setdefault(given, call)
        if dates != first_dates and given in self._other_dates:
            self._report(self._other_dates[given], "another date")
        if call.name not in self._table.stored:
            self._add(call.name, dates)

    def _note_canonical(self, call: DurableCall, inputs: Sequence[Any]) -> None:
        if hashes := canonical_hashes(inputs, partial(_hashes, call), as_released=True):
            # A call's name cannot start with "$", so this key collides with none.
            self._add(f"${call.name}", [call.call_hash, *hashes])

    def _add(self, key: str, value: object) -> None:
        if self._hashes.get(key) != value:
            self._hashes[key] = value
            self._unstored[key] = value

    def queue_facts(self) -> None:
        hashes = self._unstored
        self._unstored = {}
        if hashes:
            # The first write of a name wins, so each fact needs a name that no other lease has.
            name = f"{EXACT}{self._context.token}-{digest_of(next(iter(hashes)))}"
            self._table.add_value_fact(name, hashes)


def without_token(inputs: Sequence[Any], token: int) -> list[Any]:
    """Leave out `run.token`, which each lease passes to a step that fences its writes."""

    def cleared(each: Any) -> Any:
        if type(each) is tuple and len(each) == 2 and each[1] is token:  # a keyword argument
            return each[0], cleared(token)
        # By identity, because an id may equal the token. No hash includes a float.
        return 0.0 if each is token else each

    return list(map(cleared, inputs))


def arguments_key(name: str) -> str:
    """Return the key by which an operator accepts other arguments of a call."""
    return f"arguments: {name}"


def _hashes(call: DurableCall, inputs: Sequence[Any]) -> Hashes:
    return Hashes(call.hash(inputs), call.exact_hash(inputs))
