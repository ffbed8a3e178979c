"""`timeball durable`: the durable calls of a script that `timeball worker --exec` runs."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, NoReturn

import click
import msgspec

from timeball.client.cli.options import duration_option, flag, option, repeatable
from timeball.client.cli.options.documents import read_assignment, read_json
from timeball.client.cli.options.retry import apply_retry_options, retry_options
from timeball.client.cli.options.types import DURATION
from timeball.client.durable.methods import script_channel as channel
from timeball.client.durable.methods.script_channel import Finished
from timeball.client.messages import MAX_PAYLOAD_BYTES, NewJob, Retry

_READ_BYTES = 64 * 1024


class _ScriptGroup(click.Group):
    """Reports a usage error to the worker, because a script without `set -e` would continue."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            raise _misuse(error) from None
        except (ValueError, OverflowError) as error:
            raise _misuse(click.UsageError(f"invalid argument: {error}")) from None


def _misuse(error: click.UsageError) -> click.UsageError:
    """End the script with this error. Outside a script, return it."""
    if (inherited := channel.inherited_channel()) is not None:
        inherited.close()
        # The text may quote an argument that is not UTF-8, which could not be encoded as it is.
        _ask(channel.Misuse(error.format_message().encode(errors="backslashreplace").decode()))
    return error


@click.group(cls=_ScriptGroup)
def durable() -> None:
    """Store steps, sleep and wait in a script that `timeball worker --exec` runs.

    A command that must wait kills the script and suspends its execution. The script later runs
    again from the top, and each finished command prints what is stored.
    """


_unchecked = flag("--unchecked", "A replay may add this call, leave it out or change it.")


@durable.command(context_settings={"allow_interspersed_args": False})
@_unchecked
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def checkpoint(name: str, command: tuple[str, ...], unchecked: bool) -> None:
    """Run COMMAND once, and store and print its standard output.

    If it fails, nothing is stored and this exits with its code. Until its output is stored it may
    run again, with the same TIMEBALL_CHECKPOINT_KEY.
    """
    # Click stops parsing at NAME, so it leaves a `--` after that in the command.
    if command[0] == "--":
        command = command[1:]
    if not command:
        raise click.UsageError("Missing argument 'COMMAND...'.")
    _request(channel.Checkpoint(name, ascii(command), unchecked), command)


@durable.command()
@click.argument("name")
@click.argument("duration", type=DURATION, required=False)
@option("--until", "Instead of DURATION: an ISO 8601 timestamp with an offset.")
def sleep(name: str, duration: int | None, until: str | None) -> None:
    """Suspend for DURATION, such as 90s or 3d, from the first time that this is reached."""
    if (duration is None) == (not until):
        raise click.UsageError("give a NAME, and either a DURATION or --until")
    if until and datetime.fromisoformat(until).utcoffset() is None:
        raise click.UsageError("--until needs an offset, as in 2030-01-01T09:00:00Z")
    _request(channel.Sleep(name, duration or 0, until))


@durable.command()
@click.argument("name")
@duration_option("--timeout", "Exit with 65 if none arrives within this time.")
@flag("--request", "The sender waits for `timeball durable reply NAME`.")
def receive(name: str, timeout_ms: int | None, request: bool) -> None:
    """Print the next message of this NAME. Suspend until there is one."""
    _request(channel.Receive(name, timeout_ms, request))


@durable.command()
@click.argument("name")
@option("--value", "The reply: JSON, @FILE, or @- for standard input.", default="null")
@option("--error", "Reject the request with this text instead.")
def reply(name: str, value: str, error: str | None) -> None:
    """Reply to the request that `receive NAME --request` has printed last."""
    _request(
        channel.Respond(name, msgspec.json.encode(read_json(value, "--value")).decode(), error)
    )


@durable.command()
def close_inbox() -> None:
    """Stop accepting messages, so that the script can end. Exits with 1 if one is unread."""
    _request(channel.CloseInbox())


@durable.command()
@click.argument("name")
@option("--queue", "The child's queue.", default="default")
@option("--task", "The name of the task to call.")
@repeatable("--arg", "With --task: NAME=VALUE.", to="arguments")
@option("--payload", "Instead of --task: JSON, @FILE, or @- for standard input.")
@duration_option("--attempt-timeout", "Time limit for each attempt.")
@_unchecked
@retry_options
def call(
    name: str,
    queue: str,
    task: str | None,
    arguments: tuple[str, ...],
    payload: str | None,
    attempt_timeout_ms: int | None,
    unchecked: bool,
    retry_changes: dict[str, Any],
) -> None:
    """Create a child job once, suspend until it ends, and print its result.

    Exits with 65 if the child does not succeed.
    """
    if payload is not None if task else arguments:
        raise click.UsageError("give either --task with its --arg options, or --payload")
    if task:
        data = {
            "task": task,
            "args": dict(read_assignment(one, "--arg") for one in arguments),
        }
    else:
        data = read_json("null" if payload is None else payload, "--payload")
    retry = apply_retry_options(Retry(), retry_changes)
    job = NewJob(queue, data, retry=retry, timeout_ms=attempt_timeout_ms)
    _request(channel.CallChild(name, msgspec.msgpack.encode(job), unchecked))


@durable.command()
@click.argument("name")
@click.argument("job_id")
@option("--at DATE", "Wait for a schedule's last run of this day.", click.DateTime(["%Y-%m-%d"]))
def wait_for(name: str, job_id: str, at: datetime | None) -> None:
    """Suspend until an existing job ends, and print its result.

    JOB_ID is the id of a one-time job or of an execution, or with --at the name of a schedule.
    Exits with 65 if it does not succeed.
    """
    _request(channel.WaitFor(name, job_id, None if at is None else at.date()))


@durable.command()
@click.argument("name")
def patched(name: str) -> None:
    """Exit with 1 if the run had passed this point before a deploy added it, and else with 0.

    Each call has an answer of its own. To use one answer twice, keep it in a variable.
    """
    _request(channel.Patched(name))


@durable.command()
@click.argument("duration", type=DURATION)
def snooze(duration: int) -> None:
    """Run the script again after DURATION. This uses no attempt and stores nothing."""
    _request(channel.Snooze(duration))


def _request(request: channel.Request, command: Sequence[str] = ()) -> NoReturn:
    if channel.KEY_VARIABLE in os.environ:
        raise click.UsageError(
            "a durable call is inside the command of a checkpoint, which a replay skips; move it "
            "to the script itself"
        )
    _ask(request, command)


def _ask(request: channel.Request, command: Sequence[str] = ()) -> NoReturn:
    """Make a call, and exit as the worker replies."""
    line = channel.encode_line(request)
    if (inherited := channel.inherited_channel()) is None:
        raise click.UsageError(
            "this works only in a script that `timeball worker --exec` runs, and needs the file "
            f"descriptor in {channel.CHANNEL_VARIABLE}, which programs such as sudo close"
        )
    # All processes of the script share the inherited socket, so each call passes the worker a
    # connection of its own. A request that ends the script gets no reply.
    connection, theirs = socket.socketpair()
    replies = msgspec.json.Decoder(channel.RunCommand | Finished)
    try:
        with inherited, theirs:
            socket.send_fds(inherited, [b"c"], [theirs.fileno()])
        with connection, connection.makefile("rb") as lines:
            connection.sendall(line)
            while isinstance(reply := replies.decode(lines.readline()), channel.RunCommand):
                connection.sendall(channel.encode_line(_run(command, reply.key)))
    except OSError, msgspec.DecodeError:
        _kill_script()
    if reply.problem:
        click.echo(reply.problem, err=True)
    click.echo(reply.output, nl=False)
    sys.exit(reply.code)


def _run(command: Sequence[str], key: str) -> Finished:
    """Run a checkpoint's command, with the exit codes of a shell."""
    environment = {**os.environ, channel.KEY_VARIABLE: key}
    try:
        # The command keeps the script's descriptors, the channel among them. A durable call inside
        # it can then report its misuse.
        child = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, close_fds=False)
    except OSError as error:
        click.echo(f"cannot run {command[0]!r}: {error.strerror}", err=True)
        return Finished(127 if isinstance(error, FileNotFoundError) else 126)
    with child:
        assert child.stdout is not None
        output = child.stdout.read(MAX_PAYLOAD_BYTES + 1)
        # The rest is read and dropped, so that the command can finish and give its exit code.
        while child.stdout.read(_READ_BYTES):
            pass
    # A negative code is the signal that killed it, which a shell reports as 128 plus its number.
    if code := child.returncode:
        return Finished(code if code > 0 else 128 - code, output)
    if len(output) > MAX_PAYLOAD_BYTES:
        return Finished(
            problem=f"{command[0]!r} has run, but its output exceeds {MAX_PAYLOAD_BYTES} bytes and "
            "cannot be stored; make it write to a file or to standard error"
        )
    return Finished(output=output)


def _kill_script() -> NoReturn:
    """The worker is gone or has ended the script, which must not get past an unfinished call."""
    with suppress(OSError):
        # The worker starts each script in a new session, whose id is that of the script's group.
        if (session := os.getsid(0)) != os.getpgrp():  # as under `timeout`, or with `set -m`
            os.killpg(session, signal.SIGKILL)
    os.killpg(0, signal.SIGKILL)
    raise AssertionError("this process is in its own group")
