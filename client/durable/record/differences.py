"""Decides whether a replay that differs from the stored calls is refused, or goes on.

A replay matches some calls to their stored values by position only, such as the receives of a loop
or the model calls of an agent. A call's *question* is what it asks, such as its arguments or its
prompt, and its *answer* is the stored value. Other modules find the differences, and call `refuse`,
`doubt` or `tolerate`. A refusal fails the attempt, so that no stored answer is used wrongly.

    the difference                                       result
    an answer would go to another question               refused
    any other, and the task has `strict_replay`          refused
    evidently live data, such as a date in a prompt      it goes on, with one warning
    any other, and the task's code has changed           refused, so that a rollback cures it
    any other                                            it goes on, with one warning

With the same code, the cause is live data such as the date, and no rollback would bring that back.
A run without a digest, as from an earlier release, goes on for the same reason. So does a run whose
task has gained or lost its `revision`, which cannot be compared with a digest of source.

    $code-…    a *record*: the digest of the task's code, or "DIGEST CALL"; the latest counts

New code stores its digest only once it has replayed the stored calls. Otherwise the retry of a
refused attempt would take that code for the run's own. Until then, it repeats the old digest with
the name of the old code's last call, because reaching one of its own calls proves nothing.

Example: code A has stored "draft" and "approve". Code B adds "check" between them. It stores
"A approve" before that new call, and "B" only with its first new call after it has made "approve".

A wrong digest only exchanges a refusal and a warning. Only runs that receive, run agents or number
their calls store one.
"""

from __future__ import annotations

import itertools
import shlex
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import NoReturn

from timeball.client.definitions.code_digest import REVISION, LoadedCode
from timeball.client.durable.errors import CheckpointMismatch
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.decision import Decision
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.durable_methods import STRICT_NOTE, UNCHECKED
from timeball.client.messages import Checkpoint
from timeball.client.messages.internal_records import CODE, REFUSED_CODE, is_internal

_GOES_ON = "The replay goes on with what is stored"
_OTHER_SOURCE = "The task's code has changed (to decide that yourself, give the task `revision=1`)"
_OTHER_REVISION = "The task's `revision` has changed"
_ROLL_BACK = (
    "If a deploy has caused this, roll it back, or keep the old code for runs in flight with "
    "run.patched or a pinned task"
)
_READ_IN_CHECKPOINT = (
    "The task's code is the same, so read the live data in a checkpoint, or guard the change of a "
    "library or a setting with run.patched"
)


class Differences:
    """Judges one call of a handler. `unfinished` has the names of its calls without an outcome."""

    def __init__(
        self,
        context: ExecutionContext,
        table: CheckpointTable,
        decision: Decision,
        unfinished: Collection[str],
    ) -> None:
        self.needs_digest = False
        """Whether the run makes calls that only their position identifies."""
        self.has_warned = False
        """Whether a difference was tolerated. Its consequences then need no warnings."""
        self.with_other_arguments: set[str] = set()
        """The calls that the task has named, and that got a value stored for other arguments."""
        self._context = context
        self._table = table
        self._decision = decision
        self._made = table.made
        self._unfinished = unfinished
        digests = [each.value for name, each in table.stored.items() if name.startswith(CODE)]
        self._record: str = digests[-1] if digests else ""
        digest, _, latest = self._record.partition(" ")
        self._stored_digest: str = digest
        self._ahead = list(table.delivered_calls)
        """The stored calls. Those that are made leave from the end."""
        self._latest = latest or (self._ahead[-1] if self._ahead else "")
        """The last call of the code that `_stored_digest` stands for."""
        self._numbers = itertools.count(len(digests))
        self._has_recorded = False
        """Whether this replay has made the task's current code the run's own."""
        self._has_logged = False
        self._questions: dict[object, set[Hashable]] = {}
        """All stored questions, for each function that reads one from a checkpoint."""
        self._in_place: set[Hashable] = set()
        """The questions that the replay has asked where they are stored."""
        self._displaced: dict[Hashable, str] = {}
        """The stored questions in whose place the replay has asked others, with that difference."""
        self._moved: dict[Hashable, str] = {}
        """The stored questions that the replay has so far asked only in another place."""

    # --- the rule ----------------------------------------------------------------------------

    def doubt(self, what: str, remedy: str) -> None:
        """Refuse a difference that may come from a deploy or from live data, or warn of it."""
        if self.has_other_code:
            why = _OTHER_REVISION if self.has_other_revision else _OTHER_SOURCE
            self.refuse(f"{what}. {why}", remedy)
        self.tolerate(what, remedy)

    def tolerate(self, what: str, remedy: str) -> None:
        """Warn of a difference that comes from live data. A strict task is refused."""
        if self._is_strict():
            self.refuse(what, remedy)
        self.warn(what, remedy)

    def refuse(self, what: str, remedy: str = "", lost_step: str = "") -> NoReturn:
        """Fail the attempt, also if the task or a framework catches the error.

        `lost_step` is the stored step that has asked for a message, if the replay lacks it.
        """
        if self._has_recorded and self.has_other_code:
            # Another branch has made the last stored call, so the new code is recorded already.
            # Undo that, or the retry would take this difference for live data and go on.
            self._keep_old_code(REFUSED_CODE)
        advice = _READ_IN_CHECKPOINT if self.has_same_code else _ROLL_BACK
        sentences = (what, advice, remedy, self._rescue(lost_step))
        self._decision.fail(CheckpointMismatch(". ".join(filter(None, sentences))))

    def _rescue(self, lost_step: str) -> str:
        """Say how a run starts over without giving its old answers to new questions."""
        receives = (x for x in self._table.delivered.values() if x.kind == "receive")
        # Without a received message there is no old answer to drop, so this advice does not apply.
        if not any(x.status == "done" and not is_internal(x.name) for x in receives):
            return ""
        step = shlex.quote(lost_step) if lost_step else "FIRST_STEP_THAT_DIFFERS"
        return (
            "To repeat the steps from there and get new answers, run this once the job is dead: "
            f"`timeball dead replay {self._context.execution_id} --from-checkpoint {step} "
            "--drop-messages`"
        )

    def warn(self, what: str, remedy: str) -> None:
        """Warn of a difference. Unless the task is strict, this stands for all later ones."""
        if self._is_strict():
            self._context.warn(f"{what}. {remedy}")
            return
        delivered = self._context.delivery.durable
        # Live data changes the text in each run, so the warning is recognised by `_GOES_ON`.
        earlier_warnings = delivered.warnings if delivered else ()
        if not self._has_logged and not any(_GOES_ON in each for each in earlier_warnings):
            self._context.warn(f"{what}. {_GOES_ON}. {remedy}")
        self._has_logged = True
        # With the same code, this difference explains later ones: a new date in a prompt may also
        # change the calls after it. With other code, those may come from the deploy instead, so
        # their own checks must still report them.
        self.has_warned = not self.has_other_code

    @property
    def has_other_code(self) -> bool:
        """Whether the task's code is known to differ from that which has stored the calls."""
        stored = self._stored_digest
        if not stored:
            return False
        own = self._code().digest
        if not own or own == stored:
            return False
        # A revision cannot be compared with a digest of source.
        return own.startswith(REVISION) == stored.startswith(REVISION)

    @property
    def has_same_code(self) -> bool:
        """Whether the task's code is known to be that which has stored the calls."""
        return bool(self._stored_digest) and self._code().digest == self._stored_digest

    @property
    def has_other_revision(self) -> bool:
        """Whether the task itself states that its code has changed."""
        return self._stored_digest.startswith(REVISION) and self.has_other_code

    @property
    def is_lenient(self) -> bool:
        """Whether the code counts as the same, and differences are tolerated."""
        is_same = bool(self._stored_digest and self._code().digest) and not self.has_other_code
        return is_same and not self._is_strict()

    @property
    def is_checked(self) -> bool:
        """Whether the caller's receives are compared. A clean-up is meant to take another path."""
        return not (UNCHECKED.get() or self._context.cleaning_up)

    def _is_strict(self) -> bool:
        return STRICT_NOTE in self._context.notes or self._code().is_strict

    def _code(self) -> LoadedCode:
        """Return the code of the task, or else that of a handler that is no task."""
        if self._context.task_call:
            parameters, _ = self._context.task_call
            code: LoadedCode | None = parameters.code
            if code:
                return code
        return LoadedCode(self._context.handler)

    # --- whose code the run has --------------------------------------------------------------

    def note_new(self, calls: Sequence[DurableCall], is_only: Callable[[], bool]) -> None:
        """Call this before calls that are not stored. `is_only` says that no other branch runs."""
        self.check_moved()
        if self._has_recorded:
            return
        # Only a receive or a call from `next_name` is identified by its position alone.
        if any(x.series or (x.kind == "receive" and not is_internal(x.name)) for x in calls):
            self.needs_digest = True
        if self._stored_digest and self._has_caught_up(is_only):
            self._store_own_code()
        elif self.has_other_code:
            self._keep_old_code(CODE)

    async def queue_first_digest(self, in_thread: bool) -> None:
        """Call this after `note_new`. A worker has computed the digest if the run has one."""
        if self.needs_digest and not self._record:
            if in_thread:  # parsing a large application would block the event loop for seconds
                await self._code().compute_in_thread()
            self._store_own_code()

    def _store_own_code(self) -> None:
        digest = self._code().digest
        self._has_recorded = bool(digest)
        self._store(CODE, digest)

    def _keep_old_code(self, prefix: str) -> None:
        self._store(prefix, f"{self._stored_digest} {self._latest}")

    def _store(self, prefix: str, record: str) -> None:
        if record not in ("", self._record):
            # The first write of a name wins, so each record needs a new name.
            name = f"{prefix}{self._context.token}-{next(self._numbers)}"
            self._record = record
            self._table.add_value_fact(name, record)

    def _has_caught_up(self, is_only: Callable[[], bool]) -> bool:
        """Whether the replay has made all the stored calls that it is going to make."""
        while self._ahead and self._ahead[-1] in self._made:
            self._ahead.pop()
        if self._ahead:
            # A call that the only branch has passed over will not be made any more.
            return self._latest in self._made and is_only()
        # Another branch may have made a stored step, but not have gone on from it yet.
        # A pending wait does not count: it may stay unfinished for the rest of the run.
        in_flight = filter(None, map(self._table.stored.get, list(self._unfinished)))
        return not any(each.kind == "value" for each in in_flight)

    # --- swapped answers ---------------------------------------------------------------------

    def compare(
        self,
        asked: Hashable,
        stored: Hashable | None,
        question_of: Callable[[Checkpoint], Hashable | None],
        what: str = "",
    ) -> None:
        """Refuse a question that has moved to the place of another. A new place has no `stored`.

        A place that asks the question of a later one proves nothing yet. If a daily loop has the
        date in its prompt, a replay asks the latest question in every place, including its own.
        """
        if asked == stored:
            self._in_place.add(asked)
            self._moved.pop(asked, None)
        elif asked in self._displaced and asked not in self._in_place:
            # An earlier call has already got the answer to this question.
            self._refuse_swap(self._displaced[asked])
        elif stored is not None:
            self._displaced[stored] = what
            if question_of not in self._questions:
                self._questions[question_of] = set(map(question_of, [*self._table.stored.values()]))
            if asked in self._questions[question_of] and asked not in self._in_place:
                # `check_moved` refuses it, unless it is asked in its own place too.
                self._moved[asked] = ": ".join(filter(None, (self._decision.user_line(), what)))

    def check_moved(self) -> None:
        """Refuse a question that was asked only in another's place. Call it before a new effect.

        By then a replay has made its stored calls, so the question's own place will not come.
        """
        moved = list(self._moved.values())
        if moved:
            self._refuse_swap(moved[0])

    def _refuse_swap(self, what: str) -> NoReturn:
        remedy = "Get a loop's items, and their order, from a checkpoint"
        self.refuse(f"{what}, so one call has got the stored answer of another", remedy)
