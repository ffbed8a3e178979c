"""Parks a run whose replay differs from its stored calls, unless an operator has accepted that.

`catch_up` finds the calls that are new or left out, `arguments` those with other arguments, and the
integrations of agents the answers that are to another question.

A difference consists of *keys*, such as "left out: charge", which name what would have to be
allowed. When an operator lets the run go on, the cluster stores it in the name of a checkpoint.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NoReturn

from timeball.client.durable.base.variables import SCRIPT_NOTE
from timeball.client.durable.errors import CheckpointMismatch, digest_of_key
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.messages import Checkpoint
from timeball.client.messages.internal_records import ACCEPTED

_REMEDY = (
    "If a deploy has changed the calls here, roll it back, or guard the change with run.patched. "
    "Otherwise, move the live or random value that they depend on into a checkpoint, and sort a "
    "set that the task builds. If the difference does no harm, make the call inside `with "
    "run.unchecked():`"
)
_SCRIPT_REMEDY = (
    "If a deploy has changed the script, roll it back, or guard the change with `timeball durable "
    "patched`. Otherwise, move the live or random value that the call depends on into a "
    "checkpoint. If the difference does no harm, give the call `--unchecked`"
)


def in_words(call: DurableCall | Checkpoint) -> str:
    """Return a call as a message names it, such as "step 'charge'"."""
    return f"{'step' if call.kind == 'value' else call.kind} {call.name!r}"


class Accepted:
    """The keys of the accepted differences, given the names of a run's checkpoints."""

    def __init__(self, names: Iterable[str]) -> None:
        differences = [name.removeprefix(ACCEPTED) for name in names if name.startswith(ACCEPTED)]
        self._digests = {digest for each in differences for digest in each.split(".")}

    def __contains__(self, key: str) -> bool:
        return bool(self._digests) and digest_of_key(key) in self._digests


class Differences(RunPart):
    """The differences of one call of a handler."""

    def __init__(self, core: RunCore) -> None:
        super().__init__(core)
        self.accepted = Accepted(self._table.delivered)
        self._questions: set[Hashable] | None = None
        """All stored questions of agents."""
        self._in_place: set[Hashable] = set()
        """The questions that the replay has asked where they are stored."""
        self._displaced: dict[Hashable, str] = {}
        """The stored questions in whose place the replay has asked others, with that place."""
        self._moved: dict[Hashable, str] = {}
        """The stored questions that the replay has so far asked only in another place."""
        self._dates: defaultdict[tuple[str, int], set[str]] = defaultdict(set)
        """By prompt and position in it, the dates that the replay has asked about."""
        self._redated: dict[tuple[str, int], str] = {}
        """By the same, the first place whose answer was stored for another date."""

    def refuse(
        self, what: str, *, stored: str = "", new: str = "", keys: Sequence[str] = ()
    ) -> NoReturn:
        """Park the run, also if the task or a framework catches the error."""
        remedy = _SCRIPT_REMEDY if SCRIPT_NOTE in self._context.notes else _REMEDY
        error = CheckpointMismatch(f"{what}. {remedy}", stored=stored, new=new, keys=keys)
        self._decision.fail(error)

    def report(self, stored: str, how: str, key: str) -> None:
        """Park the run for a stored call that is made in another way, unless that is accepted."""
        if key not in self.accepted:
            what = f"the replay has come to the stored {stored} with {how}"
            self.refuse(what, stored=stored, new=f"{stored} with {how}", keys=[key])

    # --- swapped answers ---------------------------------------------------------------------

    def compare(
        self,
        asked: Hashable,
        stored: Hashable | None,
        question_of: Callable[[Checkpoint], Hashable | None],
        place: str,
    ) -> None:
        """Report a question that has moved to the place of another. A new place has no `stored`.

        An agent's instructions may change, but a loop that has its item only in them must not get
        the answer about another item. A place that asks the question of a later one proves nothing
        yet: with the date in its instructions, a daily loop asks the latest one in every place.
        """
        if asked == stored:
            self._in_place.add(asked)
            self._moved.pop(asked, None)
        elif asked in self._displaced and asked not in self._in_place:
            # An earlier call has already got the answer to this question.
            self._report_swap(self._displaced[asked])
        elif stored is not None:
            self._displaced[stored] = place
            if self._questions is None:
                self._questions = set(map(question_of, [*self._table.stored.values()]))
            if asked in self._questions and asked not in self._in_place:
                self._moved[asked] = place

    def compare_dates(
        self, prompt: str, asked: Sequence[str], stored: Sequence[str], place: str
    ) -> None:
        """Report an answer about another date, if only that date tells two questions apart.

        `prompt` is without its dates. Today's is the same in all questions, so it never counts.
        """
        for position, date in enumerate(asked):
            key = prompt, position
            self._dates[key].add(date)
            if len(stored) == len(asked) and stored[position] != date:
                self._redated.setdefault(key, place)
            if key in self._redated and len(self._dates[key]) > 1:
                where = self._redated[key]
                self.report(f"answer of {where!r}", "another date", f"question: {where}")

    def check_moved(self) -> None:
        """Report a question that was asked only in another's place, once the replay is over."""
        for place in list(self._moved.values()):
            self._report_swap(place)

    def _report_swap(self, place: str) -> None:
        self.report(f"answer of {place!r}", "the question of another call", f"question: {place}")
