"""The command runner, with real processes. Tests wait for exits instead of timing them."""

import asyncio
import contextlib
import errno
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from timeball.client import ExecutionContext
from timeball.client.errors import LeaseLost
from timeball.client.handlers.outcomes import failed
from timeball.client.messages import Delivery
from timeball.client.runners import CommandRunner, command, process_group
from timeball.client.runners.attempt import NotTold
from timeball.client.runners.command import (
    CommandFailed,
    CommandNotNow,
    CommandRefused,
    CommandTimedOut,
)
from timeball.client.worker.session import CANCEL_GRACE_MS

LONG_MS = 3_600_000


@pytest.fixture(autouse=True, params=["linux", "portable"])
def system(request, monkeypatch) -> None:
    """Run every test with the Linux-only calls, and without them."""
    if request.param == "portable":
        monkeypatch.delattr(os, "pidfd_open", raising=False)


def context(payload=None, **fields) -> ExecutionContext:
    values = {
        "execution_id": "7-1764480000000", "job_id": "7", "queue": "mail", "token": 4_097,
        "attempt": 2, "max_attempts": 5, "nominal_ms": 1, "due_ms": 3, "lease_ms": 10_000,
        "timeout_ms": 0, "idempotency_key": "night-7", "payload": payload, **fields,
    }  # fmt: skip
    return ExecutionContext(Delivery(**values))


async def until(true: Callable[[], bool]) -> None:
    """Poll until a condition that depends on other processes holds."""
    async with asyncio.timeout(20):
        while not true():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


async def until_there(path: Path) -> str:
    """Wait until a command has written a line to a file."""
    await until(lambda: is_there(path) and path.read_text().endswith("\n"))
    return text_of(path)


def is_there(path: Path) -> bool:
    return path.exists()


def text_of(path: Path) -> str:
    return path.read_text()


def state_of(pid: int) -> str:
    """The state of a process, a letter; X if there is none."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return "X"


def is_gone(pid: int) -> bool:
    """Whether a process has ended; one that nobody reaped has."""
    return state_of(pid) in "ZX"


@pytest.mark.parametrize("line", ["wc -c", "echo 1000003"])
async def test_command_may_read_or_ignore_more_input_than_a_pipe_holds(line) -> None:
    assert await CommandRunner(line)(context("x" * 1_000_000)) == 1_000_003


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists a session")
@pytest.mark.parametrize("cuts_grace_short", [False, True])
async def test_stop_kills_a_program_that_has_left_the_process_group(tmp_path, cuts_grace_short):
    script = f"sh -c 'echo $$ > {tmp_path}/pid; exec sleep 600'"
    running = asyncio.create_task(CommandRunner(f"timeout 600 {script}; true")(context()))
    pid = int(await until_there(tmp_path / "pid"))
    running.cancel()
    if cuts_grace_short:
        await asyncio.sleep(0)
        running.cancel()
    await asyncio.wait([running])
    await until(lambda: is_gone(pid))


async def test_command_does_not_start_without_its_guard(tmp_path, monkeypatch) -> None:
    def refuse(_leader):
        time.sleep(0.2)
        raise BlockingIOError(errno.EAGAIN, "too many processes")

    monkeypatch.setattr(process_group, "OrphanGuard", refuse)
    with pytest.raises(BlockingIOError):
        await CommandRunner(f"touch {tmp_path}/ran")(context())
    assert not is_there(tmp_path / "ran")


async def test_command_receives_the_payload_as_json_on_stdin() -> None:
    assert await CommandRunner("cat")(context({"to": "ann", "n": [1, None]})) == {
        "to": "ann",
        "n": [1, None],
    }


async def test_payload_on_stdin_is_one_line_that_the_shell_can_read() -> None:
    assert await CommandRunner('read -r p && echo "got $p"')(context({"a": 1})) == 'got {"a":1}'


async def test_a_command_need_not_read_a_payload_larger_than_a_pipe() -> None:
    large = "\x01" * 60_000
    assert await CommandRunner("echo done")(context(large)) == "done"
    assert await CommandRunner("wc -c")(context(large)) == 60_000 * 6 + 3


async def test_command_environment_has_the_execution_details_and_the_workers_variables(
    monkeypatch,
) -> None:
    monkeypatch.setenv("OF_THE_WORKER", "kept")
    values = 'echo "$TIMEBALL_TOKEN $TIMEBALL_ATTEMPT $TIMEBALL_IDEMPOTENCY_KEY $OF_THE_WORKER"'
    assert await CommandRunner(values)(context()) == "4097 2 night-7 kept"


async def test_payload_is_never_interpolated_into_the_command(tmp_path: Path) -> None:
    evil = f"$(touch {tmp_path}/x); `touch {tmp_path}/x`; '; touch {tmp_path}/x; '"
    assert await CommandRunner("cat")(context(evil, idempotency_key=evil)) == evil
    assert not is_there(tmp_path / "x")


async def test_endless_command_output_is_bounded() -> None:
    result = await CommandRunner("yes | head -c 3000000; echo last")(context())
    assert isinstance(result, str)
    assert result.startswith("[")
    assert result.endswith("last")
    assert len(result) < 64 * 1024


@pytest.mark.parametrize(
    ("script", "kind", "message"),
    [
        ("echo no such host >&2; exit 3", CommandFailed, "exit code 3: no such host"),
        ("exit 1", CommandFailed, "exit code 1"),
        ("kill -SEGV $$", CommandFailed, "killed by SIGSEGV"),
        ("(exit 137)", CommandFailed, "exit code 137 (the shell's code for SIGKILL)"),
        ("exit 65", CommandRefused, "exit code 65"),
        ("echo busy >&2; exit 75", CommandNotNow, "exit code 75: busy"),
        ("/there/is/no/such/program", CommandFailed, "exit code 127: "),
    ],
)
async def test_command_exit_codes_map_to_attempt_outcomes(script, kind, message) -> None:
    with pytest.raises(kind) as raised:
        await CommandRunner(script, retry_after_ms=777)(context())
    assert str(raised.value).startswith(message)
    assert failed(raised.value).backtrace == ""
    if kind is CommandNotNow:
        assert raised.value.after_ms == 777


async def test_custom_fatal_exit_codes_replace_the_default_65() -> None:
    runner = CommandRunner('exit "$TIMEBALL_ATTEMPT"', fatal={3, 4})
    with pytest.raises(CommandRefused):
        await runner(context(attempt=4))
    with pytest.raises(CommandFailed):
        await runner(context(attempt=65))


async def test_failure_message_keeps_the_end_of_long_stderr_output() -> None:
    script = "yes no | head -c 3000000 >&2; echo at last >&2; exit 9"
    with pytest.raises(CommandFailed) as raised:
        await CommandRunner(script)(context())
    assert str(raised.value).startswith("exit code 9: …")
    assert str(raised.value).endswith("at last")
    assert len(str(raised.value)) < 2_000


async def test_unencodable_payload_or_key_fails_before_the_command_starts(tmp_path: Path) -> None:
    runner = CommandRunner(f"touch {tmp_path}/started")
    for wrong in (context({(1, 2): 3}), context(idempotency_key="a\0b")):
        with pytest.raises(NotTold):
            await runner(wrong)
    assert not is_there(tmp_path / "started")


async def test_timed_out_command_is_terminated_and_its_output_is_reported(tmp_path: Path) -> None:
    script = f"trap 'echo interrupted >&2; exit 0' TERM; echo $$ > {tmp_path}/pid; sleep 600 & wait"
    with pytest.raises(CommandTimedOut, match=r"timed out after 300 ms.*: interrupted"):
        await CommandRunner(script, timeout_ms=300, grace_ms=20_000)(context())
    assert is_gone(int(text_of(tmp_path / "pid")))


async def test_job_timeout_also_limits_the_command() -> None:
    with pytest.raises(CommandTimedOut, match="timed out after 400 ms"):
        await CommandRunner("sleep 600", grace_ms=20_000)(context(timeout_ms=500))


async def test_command_that_ignores_sigterm_is_killed_with_its_process_group(
    tmp_path: Path,
) -> None:
    script = (
        f"trap '' TERM; sleep 600 & echo $! > {tmp_path}/other; echo $$ > {tmp_path}/first; wait"
    )
    running = asyncio.create_task(CommandRunner(script, grace_ms=50)(context()))
    pids = [int(await until_there(tmp_path / name)) for name in ("first", "other")]
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    await until(lambda: all(map(is_gone, pids)))


async def test_stopped_command_receives_sigterm(tmp_path: Path) -> None:
    script = (
        f"trap 'echo stopped > {tmp_path}/stopped; exit' TERM; echo $$ > {tmp_path}/pid; "
        "kill -STOP $$; sleep 600"
    )
    state = context()
    running = asyncio.create_task(CommandRunner(script, grace_ms=20_000)(state))
    pid = int(await until_there(tmp_path / "pid"))
    await until(lambda: state_of(pid) == "T")
    state.cancelled.set()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert is_there(tmp_path / "stopped")


@pytest.mark.parametrize("why", ["lost", "cancelled"])
async def test_command_of_a_lost_or_cancelled_execution_gets_the_full_grace_period(
    tmp_path: Path, why
) -> None:
    """With the grace for a stop, this command would be killed before it has cleaned up."""
    script = (
        f"trap 'sleep 1.2; echo clean > {tmp_path}/clean; exit' TERM; echo > {tmp_path}/up; "
        "while :; do sleep 0.05; done"
    )
    state = context()
    running = asyncio.create_task(CommandRunner(script, grace_ms=20_000)(state))
    await until_there(tmp_path / "up")
    if why == "lost":
        state.lose("a test")
        assert isinstance(state.error, LeaseLost)
    else:
        state.cancelled.set()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert is_there(tmp_path / "clean")


def test_command_stop_grace_is_shorter_than_the_worker_cancel_grace() -> None:
    assert command.STOP_GRACE_MS < CANCEL_GRACE_MS


async def test_second_cancellation_kills_the_command_at_once(tmp_path: Path) -> None:
    script = f"trap '' TERM; echo $$ > {tmp_path}/pid; while :; do sleep 0.05; done"
    state = context()
    state.cancelled.set()
    running = asyncio.create_task(CommandRunner(script, grace_ms=LONG_MS)(state))
    pid = int(await until_there(tmp_path / "pid"))
    running.cancel()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert is_gone(pid)


async def test_background_processes_are_killed_when_the_command_ends(tmp_path: Path) -> None:
    script = f"sleep 600 & echo $! > {tmp_path}/left; echo done"
    assert await CommandRunner(script)(context()) == "done"
    left = int(text_of(tmp_path / "left"))
    await until(lambda: is_gone(left))


async def test_process_that_leaves_the_group_does_not_block_the_result(
    tmp_path: Path, monkeypatch
) -> None:
    """That process keeps the output pipe open. The result is what was written before."""
    monkeypatch.setattr(process_group, "OUTPUT_DRAIN_S", 0.2)
    leaves = (
        "import os, time; os.setsid(); "
        f"print(os.getpid(), file=open('{tmp_path}/left', 'w'), flush=True); time.sleep(600)"
    )
    script = (
        f'"{sys.executable}" -S -c "{leaves}" & echo done; '
        f"while ! [ -s {tmp_path}/left ]; do sleep 0.01; done"
    )
    assert await CommandRunner(script)(context()) == "done"
    left = int(text_of(tmp_path / "left"))
    assert not is_gone(left)
    os.kill(left, signal.SIGKILL)


def open_files() -> int:
    return len(os.listdir("/proc/self/fd"))


@pytest.fixture
def started(monkeypatch) -> list[subprocess.Popen[bytes]]:
    """The processes that a test has started."""
    processes: list[subprocess.Popen[bytes]] = []

    class Recorded(subprocess.Popen):
        def __init__(self, *arguments, **options) -> None:
            super().__init__(*arguments, **options)
            processes.append(self)

    monkeypatch.setattr(subprocess, "Popen", Recorded)
    return processes


async def test_command_leaves_no_open_descriptor_or_zombie_process(started) -> None:
    before = open_files()
    for script in ("true", "exit 3", "kill -KILL $$"):
        for _ in range(5):
            with contextlib.suppress(CommandFailed):
                await CommandRunner(script)(context())
    assert open_files() == before
    assert len(started) == 30  # with their guards
    assert all(state_of(process.pid) == "X" for process in started)


async def test_command_that_cannot_start_leaks_nothing(monkeypatch, started) -> None:
    before = open_files()
    with monkeypatch.context() as patched:
        patched.setattr(process_group, "SHELL", "/there/is/no/shell")
        with pytest.raises(FileNotFoundError):
            await CommandRunner("true")(context())

    def refuse(pid: int) -> int:
        raise OSError("no descriptors left")

    monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)
    with pytest.raises(OSError, match="no descriptors"):
        await CommandRunner("sleep 600")(context())
    assert open_files() == before
    assert [state_of(process.pid) for process in started] == ["X", "X"]


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.EPERM])
async def test_commands_run_where_the_kernel_rejects_the_linux_calls(monkeypatch, number) -> None:
    def reject(_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "pidfd_open", reject, raising=False)
    assert await CommandRunner("cat")(context({"n": 1})) == {"n": 1}


async def test_command_runner_runs_many_commands_concurrently() -> None:
    runner = CommandRunner(f"exec '{sys.executable}' -S -c 'print(1)'")
    assert await asyncio.gather(*(runner(context()) for _ in range(20))) == [1] * 20


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("", {}, "must not be empty"),
        (" ", {}, "must not be empty"),
        ("a\0b", {}, "NUL character"),
        ("true", {"fatal": [0]}, "got 0"),
        ("true", {"fatal": [65, 256]}, "got 256"),
        ("true", {"fatal": [75]}, "and not 75"),
    ],
)
def test_invalid_command_runner_settings_are_rejected(text, options, message) -> None:
    with pytest.raises(ValueError, match=message):
        CommandRunner(text, **options)
