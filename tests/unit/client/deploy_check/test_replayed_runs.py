"""A check finds the runs that new code would replay wrongly, and has no effect on them."""

import asyncio
import sqlite3
import threading
from contextlib import closing, suppress
from datetime import UTC, datetime

import pytest

from support.deploy_checks import DAY, findings, release, report, started, work
from timeball.client import App, CheckpointMismatch, Snooze, current_execution, task
from timeball.client.deploy_check.check import ReplayOptions, check_jobs
from timeball.client.deploy_check.runs import ChangeRefused
from timeball.client.outbox.outbox import Outbox
from timeball.client.worker.hosting.discovery import Discovered

EFFECTS = []


async def charge(*items) -> int:
    EFFECTS.append(items)
    return 1


async def as_list() -> list[str]: ...


@task(queue="elsewhere")
async def mail() -> None: ...


def program(text, is_plain=False):
    """Return a task with one call per word: `a` is a checkpoint, and `a?` a patched one."""

    def call(run, word):
        if word == "mail":
            return mail.enqueue() if is_plain else mail.aenqueue()
        if word.startswith("wait"):
            return run.receive(word)
        name, *items = word.rstrip("?!").split(":")
        return run.checkpoint(name, as_list if "!" in word else charge, *items)

    async def in_loop():
        run = current_execution()
        for word in text.split():
            if "?" not in word or await run.patched(word):
                with suppress(CheckpointMismatch):
                    await call(run, word)

    def in_thread():
        run = current_execution().sync
        for word in text.split():
            if "?" not in word or run.patched(word):
                call(run, word)

    return release(in_thread if is_plain else in_loop)


PARKED = "error: would be parked: "
CHANGES = {
    "unchanged": ("a b mail x:1 x:2 wait", ""),
    "patched": ("a new? b mail x:1 x:2 wait", ""),
    "reordered": ("b a mail x:1 x:2 wait", ""),
    "appended": ("a b mail x:1 x:2 wait new", ""),
    "removed": ("a mail x:1 x:2 wait", PARKED),
    "renamed": ("a c mail x:1 x:2 wait", PARKED),
    "inserted": ("a b mail x:1 x:2 new wait", PARKED),
    "other type": ("a! b mail x:1 x:2 wait", PARKED),
    "other items": ("a b mail x:2 x:1 wait", PARKED),
    "new enqueue": ("a b mail mail x:1 x:2 wait", PARKED),
    "renamed wait": ("a b mail x:1 x:2 wait2", PARKED),
    "removed wait": ("a b mail x:1 x:2", PARKED),
}


@pytest.mark.parametrize("is_plain", [False, True])
async def test_replay_finds_bad_changes_and_has_no_effect(client, is_plain):
    await started(client, program(CHANGES["unchanged"][0], is_plain))
    EFFECTS.clear()
    for change, (text, expected) in CHANGES.items():
        found = await findings(client, program(text, is_plain))
        assert found.startswith(expected) if expected else not found, (change, found)
    assert not EFFECTS
    assert (await client.queue("elsewhere")).scheduled == 1


async def test_replay_gets_no_further_than_the_run_but_checks_the_unseen_outcome(client):
    def version(kind):
        async def order():
            sent.append(await current_execution().receive("address", kind))

        return release(order)

    sent = []
    await (await started(client, version(str))).send_message("address", "Main Street")
    assert not await findings(client, version(str))
    assert "is not of the given type" in await findings(client, version(int))
    assert not sent


async def test_replay_does_not_end_the_wait_of_another_branch_or_a_time_limit(client):
    async def remind():
        await current_execution().sleep("nap", DAY / 1_000)
        sent.append("reminder")

    async def order():
        run = current_execution()
        try:
            async with run.timeout("all", DAY / 500):
                await asyncio.gather(remind(), run.receive("paid"))
        except TimeoutError:
            sent.append("too late")

    sent = []
    await started(client, release(order))
    await asyncio.sleep(200)
    assert not await findings(client, release(order))
    assert not sent


async def test_replay_has_requests_limits_streams_types_and_large_values(client):
    async def untyped():
        return datetime(2030, 1, 1, tzinfo=UTC), "x" * 100_000

    async def order():
        run = current_execution()
        request = await run.receive_request("quote", int)
        async with await run.acquire("quota", api):
            when, text = await run.checkpoint("load", untyped)
        run.write("news", when.year + len(text))
        await request.reply(request.value)
        await run.receive("paid")

    api = (app := App("shop")).limit("api", max_concurrency=1)
    job = await (old := release(order, app)).submit(client)
    await job.send_message("quote", 1)
    await work(client, old)
    assert (await client.execution(job.id)).waiting_for[0].name == "paid"
    assert not await findings(client, old)


async def test_clean_up_is_replayed(client):
    def version(name):
        async def order():
            run = current_execution()
            try:
                await run.receive("paid")
            finally:
                await run.checkpoint(name, charge)
                await run.receive("refunded")

        return release(order, cleanup_timeout=DAY)

    job = await started(client, version("refund"))
    assert not await findings(client, version("undo"))
    await job.cancel()
    await work(client, version("refund"))
    assert not await findings(client, version("refund"))
    assert "step 'undo' without repeating" in await findings(client, version("undo"))


async def test_snoozing_run_keeps_its_enqueues(client):
    async def order():
        await mail.aenqueue()
        await current_execution().checkpoint("a", charge)
        raise Snooze(DAY)

    await started(client, release(order))
    assert not await findings(client, release(order))


async def test_replay_has_middleware_and_hooks_but_announces_no_failure(client):
    async def around(context, call_next):
        called.append("middleware")
        return await call_next(context)

    async def exits():
        raise SystemExit("broken")

    called, app = [], App("shop", middleware=[around])
    for kind in ("before_run", "on_retry", "on_failure", "after_run"):
        getattr(app, kind)(lambda _, kind=kind: called.append(kind))
    await started(client, program("wait"))
    hooks = [lambda: called.append("startup")], [lambda: called.append("shutdown")]
    assert (
        await check_jobs(client, Discovered([release(exits, app)], *hooks), ReplayOptions())
    ).hurts
    assert called == ["startup", "middleware", "before_run", "after_run", "shutdown"]


async def test_replay_runs_inside_the_lifespan(client):
    def lifespan():
        called.append("open")
        yield
        called.append("close")

    async def order():
        called.append("replay")

    called = []
    await started(client, program("wait"))
    await check_jobs(client, Discovered([release(order)], [lifespan], []), ReplayOptions())
    assert called == ["open", "replay", "close"]


async def test_replay_enqueues_nothing_through_an_outbox_a_thread_or_finally(client, tmp_path):
    def late():
        has_ended.wait()
        with suppress(ChangeRefused):
            mail.enqueue()

    def order():
        thread.start()
        try:
            with closing(connect()) as connection, connection:
                mail.using(connection).enqueue()
        finally:
            assert current_execution().sync_client.queue("elsewhere").scheduled == 0

    async def in_finally():
        try:
            await current_execution().receive("wait")
        finally:
            await mail.aenqueue()

    def connect():
        return sqlite3.connect(tmp_path / "db")

    Outbox(connect).create_tables()
    has_ended, thread = threading.Event(), threading.Thread(target=late, daemon=True)
    await started(client, program("wait"))
    assert "a new enqueue" in await findings(client, release(order))
    assert not await findings(client, release(in_finally))
    has_ended.set()
    with client.surroundings.elsewhere():
        await asyncio.to_thread(thread.join)
    assert (await client.queue("elsewhere")).scheduled == 0


async def test_slow_replays_are_given_up_and_reported(client):
    async def hangs():
        await asyncio.Event().wait()

    await program("wait").submit_many(client, [()] * 5)
    await work(client, program("wait"))
    found = await report(client, release(hangs))
    assert [(each.severity, each.count) for each in found.findings] == [("unchecked", 1)]
    assert (found.sampled[0].replayed_runs, found.runs) == (0, 5)


async def test_runs_that_cannot_suspend_are_replayed_until_the_time_is_up(client):
    async def busy():
        await asyncio.gather(asyncio.sleep(3_600), current_execution().receive("wait"))

    await program("wait").submit_many(client, [()] * 5)
    await work(client, program("wait"))
    found = await report(client, release(busy), max_ms=900)
    assert (found.sampled[0].replayed_runs, found.findings) == (2, [])


@pytest.mark.parametrize("number", [0, 1, 4_095])
async def test_replay_tells_a_number_from_the_fencing_token(client, number):
    async def order(amount: int):
        run = current_execution()
        await run.checkpoint("round", int, amount)
        await run.checkpoint("save", charge, amount, run.token)
        await run.receive("paid")

    await started(client, release(order), number)
    assert not await findings(client, release(order))


async def test_a_new_call_that_holds_a_lock_leaves_the_run_unchecked(client):
    def version(pauses_s, step="charge"):
        async def order():
            run, lock = current_execution(), asyncio.Lock()

            async def branch(item, pause_s):
                await asyncio.sleep(pause_s)
                async with lock:
                    await run.checkpoint(f"{step} {item}", charge, item)
                    await run.receive(f"paid {item}")

            await asyncio.gather(*map(branch, "ab", pauses_s, strict=True))

        return release(order)

    await started(client, version([0, 1]))
    assert (await findings(client, version([1, 0]))).startswith("unchecked: a branch")
    assert (await findings(client, version([0, 1], "bill"))).startswith(PARKED)
