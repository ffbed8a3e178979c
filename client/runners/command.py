"""The command runner: one child process per execution, whose exit code is the outcome.

exit 0           success; standard output is the result
exit 75          failure (EX_TEMPFAIL); retried after `retry_after_ms`
exit 65          permanent failure (configurable with `fatal`); not retried
any other        failure; the job's retry policy applies
signal           failure; the message names the signal
timeout          failure; the process group is stopped
suspension       neither; the process group is killed (see `script_calls`)

The process group is also stopped on cancellation, lease loss and worker shutdown, and is killed
if the worker dies.
"""

import asyncio
import logging
import os
import shutil
import sysconfig
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing
from typing import Any

from timeball.client.api.connection import API_KEY_FILE_VARIABLE, API_KEY_VARIABLE
from timeball.client.api.job_keywords import as_tags
from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.durable.methods.script_calls import ScriptCalls
from timeball.client.durable.methods.script_channel import CHANNEL_VARIABLE, address_of
from timeball.client.handlers.context import ExecutionContext, NonRetryable, RetryLater
from timeball.client.handlers.executors import Runner
from timeball.client.handlers.process_tree import signal_name
from timeball.client.runners.attempt import (
    Timeouts,
    attempt_timeouts,
    environment,
    payload_json,
    result_of,
    tail_text,
)
from timeball.client.runners.credentials import command_masker
from timeball.client.runners.process_group import ProcessGroup

log = logging.getLogger("timeball.runners")

EX_TEMPFAIL = 75
"""sysexits.h: a temporary failure, try again later."""
FATAL_EXITS = frozenset({65})
"""sysexits.h: EX_DATAERR, the input is wrong."""
STOP_GRACE_MS = 800
"""Grace period during worker shutdown. It is shorter than the worker's wait for handlers."""
MAX_QUOTED_CHARACTERS = 1_800
"""How much of standard error a failure message quotes."""


class CommandFailed(Exception):
    """The command exited with a non-zero code or was killed by a signal."""


class CommandTimedOut(Exception):
    """The command exceeded the attempt's time limit."""


class CommandRefused(NonRetryable):
    """The command exited with one of the `fatal` codes, so it is not retried."""


class CommandNotNow(RetryLater):
    """The command exited with code 75 to request a later retry."""


class CommandExecutor:
    """Supervises one child process per execution. `CommandRunner` has the arguments."""

    def __init__(
        self,
        *,
        timeout_ms: Duration | None = None,
        grace_ms: Duration = 5_000,
        retry_after_ms: Duration = 30_000,
        fatal: Collection[int] = FATAL_EXITS,
    ) -> None:
        if not hasattr(os, "killpg"):
            raise ValueError("a worker cannot run shell commands on Windows: use a task instead")
        wrong = sorted(code for code in fatal if not 1 <= code <= 255 or code == EX_TEMPFAIL)
        if wrong:
            raise ValueError(
                f"a fatal exit code must be 1 to 255 and not {EX_TEMPFAIL}, got {wrong[0]}"
            )
        self._timeout_ms = None if timeout_ms is None else duration_ms(timeout_ms, "timeout_ms")
        self._grace_ms = duration_ms(grace_ms, "grace_ms")
        self._retry_after_ms = duration_ms(retry_after_ms, "retry_after_ms")
        self._fatal = frozenset(fatal)

    async def _supervise(
        self, child: ProcessGroup, context: ExecutionContext, calls: ScriptCalls | None = None
    ) -> Any:
        """Wait for the command of one execution and return its output as the result."""
        delivery = context.delivery
        timeouts = attempt_timeouts(delivery.timeout_ms, self._timeout_ms, self._grace_ms)
        context.output = child.combined
        try:
            await self._run(child, context, timeouts)
            code = await child.collect()
        finally:
            child.close()
        if calls is not None:
            # A suspension kills the command, so its exit code would otherwise count as a failure.
            calls.raise_if_ended()
        log.info("%s, attempt %d: %s", delivery.execution_id, delivery.attempt, describe(code))
        return self._outcome(code, child)

    async def _run(
        self, child: ProcessGroup, context: ExecutionContext, timeouts: Timeouts
    ) -> None:
        """Wait for the command to exit, stopping it on timeout or cancellation."""
        try:
            async with asyncio.timeout(
                None if timeouts.run_ms is None else timeouts.run_ms / 1_000
            ):
                await child.ended()
        except TimeoutError:
            await child.end(timeouts.grace_ms)
            await child.collect()
            how = f"timed out after {timeouts.run_ms} ms"
            raise CommandTimedOut(_with_stderr(how, child)) from None
        except asyncio.CancelledError:
            stops = not (context.lost.is_set() or context.cancelled.is_set())
            # A stopping worker waits only briefly for its handlers, and the kill must come first.
            await child.end(min(self._grace_ms, STOP_GRACE_MS) if stops else self._grace_ms)
            raise

    def _outcome(self, code: int, child: ProcessGroup) -> object:
        if code == 0:
            return result_of(child.output.kept, child.output.dropped)
        message = _with_stderr(describe(code), child)
        if code == EX_TEMPFAIL:
            raise CommandNotNow(after_ms=self._retry_after_ms, message=message)
        if code in self._fatal:
            raise CommandRefused(message)
        raise CommandFailed(message)


class CommandRunner(CommandExecutor, Runner):
    """A handler that runs a shell command for each execution.

    Args:
        command: Run with `/bin/sh -c`. It receives the payload as JSON on standard input, and
            can make durable calls with `timeball durable`.
        timeout_ms: Time limit per attempt (milliseconds or a timedelta). The job's own limit also
            applies.
        grace_ms: Time between SIGTERM and SIGKILL when the command is stopped.
        retry_after_ms: Retry delay after exit code 75.
        fatal: Exit codes that fail the execution permanently.
        extra_env: Additional environment variables. The command inherits this process's
            variables, except `TIMEBALL_API_KEY` and `TIMEBALL_API_KEY_FILE`.
        tasks: The names of tasks that the command implements. A worker gives it only their jobs,
            and those without a task.

    Raises:
        ValueError: The command is empty, or a duration or `fatal` code is invalid.
    """

    def __init__(
        self,
        command: str,
        *,
        timeout_ms: Duration | None = None,
        grace_ms: Duration = 5_000,
        retry_after_ms: Duration = 30_000,
        fatal: Collection[int] = FATAL_EXITS,
        extra_env: Mapping[str, str] | None = None,
        tasks: Sequence[str] = (),
    ) -> None:
        if not command.strip() or "\0" in command:
            raise ValueError("the command must not be empty or contain a NUL character")
        super().__init__(
            timeout_ms=timeout_ms, grace_ms=grace_ms, retry_after_ms=retry_after_ms, fatal=fatal
        )
        self._command = command
        self.tasks = as_tags("tasks", tasks)
        self._extra_env = dict(extra_env or {})
        is_on_path = shutil.which("timeball", path=self._extra_env.get("PATH"))
        self._scripts = "" if is_on_path else sysconfig.get_path("scripts")

    async def __call__(self, context: ExecutionContext) -> Any:
        """Run the command for one execution and return its output as the result."""
        delivery = context.delivery
        variables = _inherited_environment() | self._extra_env
        # This comes first, because the job's `TIMEBALL_TOKEN` is no secret.
        masker = command_masker(self._command, variables)
        variables |= environment(delivery)
        if self._scripts:  # a script that cannot find `timeball` would skip its waits
            variables["PATH"] = variables.get("PATH", os.defpath) + os.pathsep + self._scripts
        # The shell's `read` fails on a line without its newline.
        stdin = payload_json(delivery.payload) + b"\n"
        with closing(ScriptCalls(context)) as calls:
            variables[CHANNEL_VARIABLE] = address_of(calls.descriptor)
            child = ProcessGroup.start(
                self._command, variables, stdin, descriptors=[calls.descriptor]
            )
            child.combined.masker = masker
            calls.serve(child.kill)
            return await self._supervise(child, context, calls)


def describe(code: int) -> str:
    """Describe an exit: `code` is the exit code, or the negated number of a signal."""
    if code < 0:
        return f"killed by {signal_name(-code)}"
    if 128 < code < 160:
        return f"exit code {code} (the shell's code for {signal_name(code - 128)})"
    return f"exit code {code}"


def _with_stderr(how: str, child: ProcessGroup) -> str:
    stderr = child.combined.mask(tail_text(child.stderr.kept, MAX_QUOTED_CHARACTERS))
    return f"{how}: {stderr}" if stderr else how


def _inherited_environment() -> dict[str, str]:
    hidden = (API_KEY_VARIABLE, API_KEY_FILE_VARIABLE)
    return {name: value for name, value in os.environ.items() if name not in hidden}
