"""What commands print and handlers log, from the worker to the execution's view."""

import asyncio
import io
import logging
import logging.handlers
import queue
import threading

import msgspec
import pytest
from click.testing import CliRunner

from support.tasks.logging_handlers import log, log_and_end
from timeball.client import Failure, Retry, Success, Worker
from timeball.client.cli import main
from timeball.client.messages import MAX_ATTEMPT_OUTPUT
from timeball.client.runners.command import CommandRunner
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.sizes import KEPT_RECORD

ONCE = Retry(max_attempts=1)


@pytest.fixture
async def cluster(caplog):
    caplog.set_level(logging.INFO)
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster


async def run(client, handler, payloads, **options):
    """Run one job per payload, and return the only attempt of each."""
    created = [await client.create(payload=one, retry=ONCE) for one in payloads]
    async with Worker(client, "default", handler, **options):
        return [(await client.wait(one.execution_id)).attempts[0] for one in created]


def records(attempt):
    return [line.split(" ", 1)[1] for line in attempt.output.splitlines()]


def logged(name, ending):
    return [f"INFO app: {name} began", f"WARNING app: {name} is about to {ending}"]


@pytest.mark.parametrize("run_in", ["loop", "thread"])
async def test_concurrent_handlers_capture_only_their_own_log_records(cluster, run_in):
    threads, tasks = threading.Barrier(3), asyncio.Barrier(3)

    def in_thread(context):
        log.info("%s first", context.payload)
        threads.wait(30)
        log.info("%s second", context.payload)
        raise ValueError

    async def in_loop(context):
        log.info("%s first", context.payload)
        await tasks.wait()
        await asyncio.to_thread(log.info, "%s second", context.payload)
        raise ValueError

    attempts = await run(cluster.client(), in_loop if run_in == "loop" else in_thread, "abc")
    assert list(map(records, attempts)) == [
        [f"INFO app: {name} first", f"INFO app: {name} second"] for name in "abc"
    ]


async def test_process_handler_logs_are_kept_even_if_it_crashes(cluster):
    payloads = [("a", "fail"), ("b", "succeed"), ("c", "crash")]
    attempts = await run(cluster.client(), log_and_end, payloads, run_in="process", concurrency=1)
    assert list(map(records, attempts)) == [logged("a", "fail"), [], logged("c", "crash")]


@pytest.mark.parametrize(("keep_logs", "kept"), [("failed", "a"), ("all", "ab"), ("none", "")])
async def test_keep_logs_option_selects_which_attempts_store_logs(cluster, keep_logs, kept):
    payloads = [("a", "fail"), ("b", "succeed")]
    attempts = await run(cluster.client(), log_and_end, payloads, keep_logs=keep_logs)
    assert list(map(records, attempts)) == [logged(*one) * (one[0] in kept) for one in payloads]
    with pytest.raises(ValueError, match="keep_logs must be"):
        Worker(cluster.client(), keep_logs="always")


async def test_captured_logs_are_bounded_and_cannot_break_the_report(cluster, monkeypatch):
    monkeypatch.setattr(log, "propagate", False)
    monkeypatch.setattr(log, "handlers", [logging.StreamHandler(io.StringIO())])

    async def handler(context):
        for _ in range(100):
            log.info("é" * 500)
        log.info("%d", "not a number")
        log.info("lone \udc80", exc_info=KeyError("k"))
        raise ValueError

    (attempt,) = await run(cluster.client(), handler, [None])
    assert attempt.error_type == "ValueError"
    assert MAX_ATTEMPT_OUTPUT - 2 <= len(attempt.output.encode()) <= MAX_ATTEMPT_OUTPUT
    assert attempt.output.startswith("[…] é")
    assert attempt.output.endswith("INFO app: lone \\udc80\nKeyError: 'k'\n")


class MaskingFormatter(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("sk-123", "***")


class MaskingHandler(logging.StreamHandler):
    def emit(self, record):
        self.stream.write(self.format(record).replace("sk-123", "***"))


def mask(record):
    record.args = tuple("***" for _ in record.args)
    return True


@pytest.mark.parametrize(
    ("masks", "run_in"),
    [
        ("formatter", "thread"),
        ("second handler's filter", "thread"),
        ("behind a queue", "thread"),
        ("emit", "thread"),
        pytest.param("second handler's filter", "process", marks=pytest.mark.slow),
    ],
)
async def test_stored_logs_reveal_no_more_than_the_log_handlers(
    cluster, monkeypatch, request, masks, run_in
):
    handler = (MaskingHandler if masks == "emit" else logging.StreamHandler)(io.StringIO())
    handlers = [handler]
    if masks == "second handler's filter":
        handler.addFilter(mask)
        handlers.insert(0, logging.StreamHandler(io.StringIO()))
    elif masks != "emit":
        handler.setFormatter(MaskingFormatter())
    if masks == "behind a queue":
        handlers = [logging.handlers.QueueHandler(queue.SimpleQueue())]
        listener = logging.handlers.QueueListener(handlers[0].queue, handler)
        listener.start()
        request.addfinalizer(listener.stop)
    for one in handlers:
        one.setLevel(logging.WARNING)
    monkeypatch.setattr(log, "propagate", False)
    monkeypatch.setattr(log, "handlers", handlers)
    (attempt,) = await run(cluster.client(), log_and_end, [("sk-123", "fail")], run_in=run_in)
    assert "sk-123" not in attempt.output
    assert "began" not in attempt.output, "no handler emits INFO"
    assert attempt.output.count("*** is about to") == (masks != "emit")
    assert not hasattr(logging.Logger.callHandlers, "__wrapped__")


@pytest.mark.parametrize(
    ("command", "outcome", "output"),
    [
        ("echo disk full; exit 1", "failed", "disk full\n"),
        (r"printf 'caf\351\n' >&2", "succeeded", "caf\ufffd\n"),
        ("yes | head -c 300000; echo end", "succeeded", "[…] " + "y\n" * 4_091 + "end\n"),
    ],
    ids=["stdout", "stderr", "long"],
)
async def test_a_command_keeps_its_output_whatever_the_outcome(cluster, command, outcome, output):
    runner = CommandRunner(command)

    async def handler(context):
        with cluster.elsewhere():
            return await runner(context)

    (attempt,) = await run(cluster.client(), handler, [None], keep_logs="none")
    assert (attempt.outcome, attempt.output) == (outcome, output)


async def test_the_state_keeps_five_bounded_outputs_and_charges_retention_for_them(cluster):
    client, state = cluster.client(), cluster._node.group.state
    created = await client.create(retry=Retry(max_attempts=7))
    for number in range(1, 8):
        (leased,) = (await client.claim(worker="w")).executions
        hold, output = (leased.execution_id, leased.token), "é" * 9_000 + f"{number}."
        if number < 7:
            await client.fail([Failure(*hold, retry_after_ms=0, output=output)])
        else:
            await client.complete([Success(*hold, output=output)])
    outputs = [one.output for one in (await client.execution(created.execution_id)).attempts]
    assert outputs == ["", "", *(f"[…] {'é' * 4_092}{number}." for number in range(3, 8))]
    restored = StateMachine()
    restored.load(state.dump())
    assert restored.digest() == state.digest()
    assert restored._store.finished_bytes == state._store.finished_bytes
    assert state._store.finished_bytes >= KEPT_RECORD + 5 * MAX_ATTEMPT_OUTPUT


def test_execution_logs_escapes_control_characters(kit):
    async def viewed():
        async with VirtualCluster() as cluster:
            client = cluster.client()
            created = await client.create()
            for output in ("", "red \x1b[31m\r\nover\rwritten\x9b\n"):
                (leased,) = (await client.claim(worker="w\x07")).executions
                hold = leased.execution_id, leased.token
                await client.fail([Failure(*hold, retry_after_ms=0, output=output)])
            return msgspec.to_builtins(await client.execution(created.execution_id))

    answer = kit.Answer(200, asyncio.run(viewed()))
    with kit.serving() as peer:
        peer.then("/v1/executions/1-1", answer, answer, answer)
        every, second, missing = (
            CliRunner().invoke(main, f"execution logs 1-1 {more}", env={"TIMEBALL_URLS": peer.url})
            for more in ("", "--attempt 2", "--attempt 3")
        )
    assert every.output.splitlines() == [
        r"attempt 1 on w\x07: failed, no output",
        r"attempt 2 on w\x07: failed",
        r"  red \x1b[31m",
        r"  over\rwritten\x9b",
    ]
    assert second.output.splitlines() == every.output.splitlines()[1:]
    assert (missing.exit_code, "no attempt 3; it has: 1, 2" in missing.output) == (1, True)
