"""Replays a durable task in memory when it returns, and fails its test if a cluster would park it.

With `check_replays=True` the check is *exact*: it also compares what the rule of replays lets pass.

The check wraps the handler, so it runs where the handler does: in a task, a thread or a process.
"""

import asyncio
import copy
import reprlib
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, NoReturn

import msgspec
from msgspec.structs import replace

from timeball.client.durable.base.variables import STRICT_NOTE
from timeball.client.durable.dry_replay import Replay, dry_replay, dry_replay_blocking
from timeball.client.durable.errors import CheckpointMismatch
from timeball.client.durable.observed.user_line import user_line
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.replay.catch_up import END
from timeball.client.durable.run import DurableRun
from timeball.client.handlers.context import ExecutionContext, NonRetryable
from timeball.client.handlers.executors import Handler, HandlerSpec
from timeball.client.handlers.outcomes import encode_result, original_error
from timeball.client.messages import Delivery, Durable
from timeball.client.messages.internal_records import is_internal
from timeball.client.values.hashes import hash_of

_NOTE = "replay difference"
_SPARE_S = 30.0
"""How much longer than the run its replay may take."""
_REPLAY_WARNINGS = "timeball.client.durable.", "timeball.client.agents."


class ReplayDiffers(CheckpointMismatch, AssertionError):
    """The extra replay of a task in a test has made other calls than the task itself.

    If no call in the test has raised it, the cluster raises it when it closes.
    """


class ReplayChecks:
    """The checks of one test cluster."""

    def __init__(self, check_replays: bool | None) -> None:
        self._check_replays = check_replays
        self._notes: list[dict[str, Any]] = []

    def wrap(self, handler: HandlerSpec, context: ExecutionContext) -> HandlerSpec:
        """Return the handler to call for an attempt."""
        if self._check_replays is False:
            return handler
        # The error only fails the job, which a test may never look at. The note outlasts it.
        self._notes.append(context.notes)
        checked = _checked_async if handler.run_in == "loop" else _checked_plain
        return handler._replace(
            function=partial(checked, handler.function, bool(self._check_replays))
        )

    def raise_unseen(self, seen: Iterable[BaseException] = ()) -> None:
        """Fail a test that has not looked at the job whose replay differs."""
        known = {str(error) for error in seen if isinstance(error, ReplayDiffers)}
        for notes in self._notes:
            if _NOTE in notes and notes[_NOTE] not in known:
                raise ReplayDiffers(notes[_NOTE])


def _checked_plain(function: Handler, is_exact: bool, context: ExecutionContext) -> object:
    check = _Check(context, None, is_exact)
    with _without_retry(context):
        result = function(context)
        again = check.prepare(result)
    if again is not None:
        # The replay's context variables must not replace those of the real attempt.
        copy_context().run(dry_replay_blocking, function, again, check)
        check.judge()
    return result


async def _checked_async(function: Handler, is_exact: bool, context: ExecutionContext) -> object:
    check = _Check(context, asyncio.current_task(), is_exact)
    clock = asyncio.get_running_loop().time
    began_s = clock()
    with _without_retry(context):
        result = await function(context)
        again = check.prepare(result)
    if again is not None:
        handler = HandlerSpec(function, "loop")
        replaying = dry_replay(handler, (), context=again, plain=asyncio.to_thread, replay=check)
        check.task = task = asyncio.Task(replaying)
        try:
            await asyncio.wait([task], timeout=clock() - began_s + _SPARE_S)
            if not task.done():
                line = await asyncio.to_thread(user_line, again, task)  # or it would be this task's
                check.differences.append((line, "does not end"))
        finally:
            task.cancel()
        check.judge()
    return result


@contextmanager
def _without_retry(context: ExecutionContext) -> Iterator[None]:
    """Make a real replay that differs end its job, so that the test learns of it at once."""
    try:
        yield
    except BaseException:
        run = context.durable
        if isinstance(run, DurableRun) and run.mismatch is not None:
            NonRetryable.mark(run.mismatch)
        raise


class _Call(NamedTuple):
    """A call as it was made. Its function may change the arguments later."""

    line: str
    hashes: tuple[int, int]
    inputs: str


class _ReplayContext(ExecutionContext):
    """Collects Timeball's warnings about a replay, and ignores the task's own."""

    def __init__(self, delivery: Delivery) -> None:
        super().__init__(delivery)
        self.replay_warnings: list[tuple[str, str]] = []

    def warn(self, text: str) -> None:
        if str(sys._getframe(1).f_globals.get("__name__")).startswith(_REPLAY_WARNINGS):
            self.replay_warnings.append((user_line(self, None), text))


class _Check(Replay):
    """Records one call of a handler, and compares its replay with it."""

    def __init__(
        self, context: ExecutionContext, task: asyncio.Task[Any] | None, is_exact: bool
    ) -> None:
        super().__init__()
        self._is_exact = is_exact
        self.task = task
        self.differences: list[tuple[str, str]] = []
        """The user's line, if it is known, and what the replay does there."""
        self._context = context
        self._made: dict[str, _Call] = {}
        self._finished: list[str] = []
        self._expected: object = None
        payload, step = copy.deepcopy((context.payload, context.step))  # the task may change them
        self._again = _ReplayContext(replace(context.delivery, payload=payload, step=step))
        context.notes[STRICT_NOTE] = True
        access = context.worker_access
        assert access is not None
        # The replay's progress must not be reported as the job's.
        self._again.worker_access = access._replace(on_progress=lambda _: None)
        if context.durable is not None:
            self._watched(context.durable)
        elif (create := access.durable) is not None:
            # The run is created at the first durable call, which most tasks never make.
            context.worker_access = access._replace(durable=lambda x: self._watched(create(x)))

    def _watched(self, run: object) -> DurableRun:
        assert isinstance(run, DurableRun)
        run.watch_calls(self._record)
        return run

    def _record(self, call: DurableCall) -> None:
        self._made[call.name] = self._describe(call, self._context)

    def _describe(self, call: DurableCall, context: ExecutionContext) -> _Call:
        inputs = call.find_inputs() if call.call_hash else ()
        hashes = call.call_hash, call.call_hash and call.exact_hash(inputs)
        return _Call(user_line(context, self.task), hashes, reprlib.repr(inputs))

    def prepare(self, result: object) -> ExecutionContext | None:
        """Return the context of the replay; None if the task is not durable, or is cancelled."""
        context = self._context
        again = self._again
        table = context.delivery.durable or Durable(0, [])
        is_durable = self._made or any(not is_internal(each.name) for each in table.checkpoints)
        if not is_durable or context.must_stop or context.cleaning_up:
            return None
        run = self._watched(context.start_durable())
        run.check()
        if self._is_exact:
            self._expected = _as_stored(result)
        checkpoints = run.checkpoints_for_replay()
        self._finished = [each.name for each in checkpoints if each.status != "pending"]
        again.delivery = replace(again.delivery, durable=replace(table, checkpoints=checkpoints))
        return again

    def note_call(self, call: DurableCall) -> None:
        super().note_call(call)
        if not self._is_exact:
            return
        made = self._made.get(call.name)
        own = self._describe(call, self._again)
        if made is None and not is_internal(call.name):
            self._stop(own.line, f"calls {call.name!r}, which the task has not called")
        if made is not None and made.hashes != own.hashes:
            self._stop(own.line, f"calls {call.name!r} with {own.inputs} instead of {made.inputs}")

    def note_change(self) -> None:
        super().note_change()
        if not self._is_exact:
            return
        line = user_line(self._again, self.task)
        self._stop(line, "makes an enqueue, a message or another change that the task has not made")

    def _stop(self, line: str, what: str) -> NoReturn:
        # The task may catch the error, so the difference is recorded first.
        self.differences.append((line, what))
        self._again.start_durable().fail(ReplayDiffers(what))

    def judge(self) -> None:
        """Raise the first difference."""
        if not self._is_exact:
            if self.mismatch is not None:
                self._raise(str(self.mismatch))
            return
        if self.differences:
            self._fail(*self.differences[0])
        # At the task's end, the call that is left out has the more useful line.
        if self.mismatch is not None and self.mismatch.new != END.words:
            self._raise(str(self.mismatch))
        if self.error is not None and self.mismatch is None:
            cause = original_error(self.error)
            self._fail("", f"raises {type(cause).__name__}: {cause}", cause)
        replayed = {call.name for call in self.calls}
        for name in self._finished:
            if name in self._made and name not in replayed:
                self._fail(self._made[name].line, f"does not call {name!r}")
        if self.mismatch is not None:
            self._raise(str(self.mismatch))
        for line, text in self._again.replay_warnings:
            self._fail(line, f"causes a warning: {text}")
        if self.suspension is not None:
            self._fail("", "suspends, where the task has returned")
        result = _as_stored(self.result)
        if hash_of("", [result]) != hash_of("", [self._expected]):  # which ignores times and floats
            shown = f"{reprlib.repr(result)} instead of {reprlib.repr(self._expected)}"
            self._fail("", f"returns {shown}")

    def _fail(self, line: str, what: str, cause: BaseException | None = None) -> NoReturn:
        names = [call.name for call in self.calls if call.name in self._made] or list(self._made)
        if not line and names:
            line = f"after {self._made[names[-1]].line}"
        name = self._context.delivery.task or self._context.queue
        text = (
            f"{line}: the replay of {name!r} {what}. A replay skips the functions of checkpoints "
            "and repeats all other code, so get whatever may change from a checkpoint's value"
        ).removeprefix(": ")
        self._raise(text, cause)

    def _raise(self, text: str, cause: BaseException | None = None) -> NoReturn:
        self._context.notes[_NOTE] = text
        # A retry would replay the stored calls, and could succeed and hide the difference.
        NonRetryable.mark(error := ReplayDiffers(text))
        raise error from cause


def _as_stored(result: object) -> object:
    return msgspec.msgpack.decode(encode_result(result))
