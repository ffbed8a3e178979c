"""Large values in an object store: how they travel, and when they are deleted."""

import asyncio
import hashlib
import os
import re
import signal
import socket
import sqlite3
import sys
from contextlib import asynccontextmanager, closing
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from support.object_stores import objects_in
from support.tasks.large import double
from timeball.client import (
    App,
    Client,
    Debounce,
    Every,
    InvalidRequest,
    NewJob,
    NotFound,
    Outbox,
    Retry,
    StoredValueLost,
    TooLarge,
    Unavailable,
    Worker,
    Workflow,
    current_execution,
    task,
)
from timeball.client.api.base import BaseClient
from timeball.client.messages import (
    STORED_MARK,
    JobCreated,
    StoreInfo,
    Success,
    UnusedValues,
    is_reference,
)
from timeball.client.store import copies as stored_copies
from timeball.client.store import objects
from timeball.client.store.access import GiveUpPolicy
from timeball.client.store.objects import Store
from timeball.client.store.references import Extraction, fields_of
from timeball.client.store.sweep import Sweep
from timeball.client.testing import ImmediateCluster, VirtualCluster
from timeball.client.transport.flow import HttpCall
from timeball.cluster.state.schema.operations import Lead
from timeball.cluster.state.snapshot.writer import CHUNK_HEAD

LARGE = "x" * 100_000
HUGE = "y" * 2_000_000
HOUR = timedelta(hours=1)
calls: list[str] = []


@task
async def echo(value: Any, order: int = 0) -> Any:
    return value


@task(sensitive=["text"], retry=Retry(max_attempts=1))
def measure(text: str, order: int = 0) -> int:
    if order < 0:
        raise ValueError("a negative order")
    return len(text)


def download(size: int) -> str:
    calls.append("download")
    return "d" * size


@task
async def research(size: int) -> list[int]:
    run = current_execution()
    pages = await run.checkpoint("download", download, size)
    notes = await run.receive("notes", str)
    child = await run.call("echo", echo.step(pages + "!"))
    run.follow_up(measure.step(notes))
    return [len(pages), len(notes), len(child)]


@task
async def restarting() -> int:
    run = current_execution()
    if not (text := run.restart_value(str, "")):
        run.restart(HUGE)
    return len(text)


TASKS = [echo, measure, research, restarting]


@asynccontextmanager
async def running(tasks=TASKS):
    calls.clear()
    async with VirtualCluster(tasks=tasks, temporary_store=False) as cluster:
        yield cluster, cluster.client()


async def sweep_for(cluster, hours):
    for _ in range(hours):
        await cluster.advance(HOUR)
        await cluster.client().clean_store()


def copies(store):
    return [key for key in objects_in(store.url) if "unused" not in key]


# --- values --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "value", [LARGE, HUGE, HUGE.encode(), {"pages": [(LARGE, b"\0")]}, [(1,)] * 9_000], ids=type
)
async def test_large_arguments_and_results_arrive_equal_and_stay_out_of_the_nodes(store, value):
    async with running() as (_, client):
        job = await echo.submit(client, value, order=7)
        assert await job.result() == value
        payload = (await client.job(job.id)).payload
        assert len(msgspec.msgpack.encode(payload)) < 65_536
        assert is_reference((await client.execution(job.id)).result)
        [found] = [each async for each in client.search_executions("order=7")]
        assert found.execution_id == job.id


async def test_checkpoints_messages_children_follow_ups_and_restarts_may_be_large(store):
    async with running() as (cluster, client):
        job = await research.submit(client, 3_000_000)
        await cluster.advance(minutes=1)
        await job.send_message("notes", HUGE)
        assert await job.result() == [3_000_000, len(HUGE), 3_000_001]
        assert calls == ["download"]
        await cluster.run_until_idle()
        assert [each.result async for each in client.executions(task="measure")] == [len(HUGE)]
        assert await (await restarting.submit(client)).result() == len(HUGE)


async def test_steps_pass_large_outputs_and_a_workflow_returns_one(store):
    async with running() as (_, client):
        first = [echo.step(HUGE + str(number)) for number in range(3)]
        run = await Workflow(echo.step([step.output for step in first])).submit(client)
        assert await run.result() == [HUGE + str(number) for number in range(3)]


async def test_a_raw_handler_and_a_task_in_a_process_get_large_values(store):
    async with running([double]) as (cluster, client):
        assert await (await double.submit(client, HUGE)).result() == HUGE * 2
        async with Worker(cluster.client(), "raw", lambda context: len(context.payload["text"])):
            created = await client.create(queue="raw", payload={"text": HUGE})
            assert (await client.wait(created.execution_id)).result == len(HUGE)


def test_an_inline_cluster_has_its_own_store_also_for_an_outbox(store, tmp_path):
    with ImmediateCluster(TASKS) as cluster:
        assert echo.enqueue(HUGE).result() == HUGE
        assert cluster.enqueued(echo)[0].args["value"] == HUGE
        job = research.enqueue(2_000_000)
        job.send_message("notes", HUGE)
        assert job.result() == [2_000_000, len(HUGE), 2_000_001]
        Outbox(str(tmp_path / "app.db")).create_tables()
        with closing(sqlite3.connect(tmp_path / "app.db")) as connection:
            with connection:
                row = measure.using(connection).enqueue(HUGE)
            assert row.result() == len(HUGE)
    assert objects_in(store.url) == []


def test_a_value_above_the_upper_limit_is_refused():
    with pytest.raises(TooLarge, match="at most 268435456"):
        echo.envelope(bytes(2**28))


@pytest.mark.parametrize(
    "setting",
    [
        *("ftp://host/path", "s3://", "s3://me:secret@bucket", "s3:/bucket", "bogus:thing"),
        *("file:///x?keep=1s", "file:x", "/x/y?keep=soon", "/x/y?kep=7d"),
        *("/x/y?inline=1KiB", "/x/y?inline=2MiB", "/x/y?inline=70000"),
    ],
)
def test_an_invalid_store_is_refused(setting):
    with pytest.raises(ValueError, match=r"a store is|(keep|inline) must be") as raised:
        App("shop", store=setting)
    assert "secret" not in str(raised.value)


def test_a_path_takes_keep_and_only_its_last_directory_is_created(tmp_path):
    assert Store(f"{tmp_path}/values?keep=1m").keep_ms == 60_000
    assert Store(f"{tmp_path}/values").backend.keys() == []
    with pytest.raises(OSError, match="volume does not exist: mount or create it"):
        Store(f"{tmp_path}/volume/values").backend.keys()
    assert list(tmp_path.rglob("*")) == [tmp_path / "values"]


def test_the_apps_of_a_process_share_one_store(tmp_path, monkeypatch):
    monkeypatch.setattr(objects, "_of_apps", {})
    App("shop", store=tmp_path)
    assert objects.configured_store().name == str(tmp_path)
    with pytest.raises(ValueError, match="different stores"):
        App("mail", store=tmp_path / "other")


# --- the other features --------------------------------------------------------------------------


async def test_a_repeat_with_an_idempotency_key_is_a_duplicate_and_stores_nothing(store):
    async with running(()) as (_, client):
        once = echo.with_options(idempotency_key="report")
        first, second = [await once.submit(client, HUGE) for _ in range(2)]
        assert (second.status, second.id) == ("duplicate", first.id)
        assert len(copies(store)) == 1
        with pytest.raises(InvalidRequest, match="idempotency"):
            await once.submit(client, HUGE + "!")


async def test_debouncing_compares_a_field_of_a_stored_argument(store):
    async with running() as (_, client):
        debounced = echo.with_options(debounce=Debounce(delay_ms=1_000, per=["value.id"]))
        values = [{"id": 1, "text": HUGE}, {"id": 2, "text": HUGE}, {"id": 1, "text": "short"}]
        jobs = [await debounced.submit(client, value) for value in values]
        assert jobs[0].id == jobs[2].id != jobs[1].id
        assert [await job.result() for job in jobs[1:]] == values[1:]


async def test_a_sensitive_stored_argument_is_masked_and_another_shows_its_size(store):
    async with running(()) as (_, client):
        await measure.submit(client, HUGE)
        await echo.submit(client, HUGE)
        summaries = [each.summary async for each in client.executions()]
        assert summaries == ["value=<stored, 1.9 MiB>", "text=***"]


async def test_a_rerun_keeps_or_replaces_a_stored_argument(store):
    async with running() as (_, client):
        job = await echo.submit(client, [(LARGE,)])
        await job.result()
        for args, expected in [({"order": 1}, [(LARGE,)]), ({"value": [HUGE]}, [HUGE])]:
            again = await client.rerun(job.id, args)
            assert await echo.result(client, again.execution_id) == expected
        raw = await client.create(queue="raw", payload={"text": LARGE, "order": 0})
        await client.cancel(raw.job_id)
        with pytest.raises(InvalidRequest, match="replace all of it"):
            await client.rerun(raw.job_id, {"order": 1})


async def test_a_dead_letter_and_a_schedule_run_with_stored_arguments(store):
    flaky = iter([False, True])

    @task(sensitive=["text"], retry=Retry(max_attempts=1))
    async def parse(text: str) -> int:
        if not next(flaky):
            raise ValueError(f"cannot parse {text}")
        return len(text)

    async with running([parse, echo]) as (cluster, client):
        job = await parse.submit(client, HUGE)
        [attempt] = (await client.wait(job.id)).attempts
        assert b"cannot parse ***" in (shown := msgspec.json.encode(attempt))
        assert b"yyy" not in shown
        await client.replay([job.id])
        assert await job.result() == len(HUGE)
        every = Every(interval_ms=60_000)
        await client.put_job("often", schedule=every, payload=echo.envelope(HUGE))
        await client.put_job("steps", schedule=every, steps=Workflow(echo.step(HUGE)).steps)
        await cluster.advance(seconds=61)
        ended = [x async for x in client.executions(task="echo", state="succeeded")]
        assert len(ended) >= 2
        assert {await echo.result(client, each.execution_id) for each in ended} == {HUGE}


# --- nothing is lost or forged -------------------------------------------------------------------


async def test_data_that_looks_like_a_reference_stays_data(store):
    async with running() as (cluster, client):
        job = await echo.submit(client, HUGE)
        await job.result()
        real = (await client.execution(job.id)).result
        for data in (real, msgspec.to_builtins(real), {**real, "more": LARGE}):
            assert await (await echo.submit(client, data)).result() == data
            async with Worker(cluster.client(), "raw", lambda context: context.payload):
                created = await client.create(queue="raw", payload=data)
                assert (await client.wait(created.execution_id)).result == data


async def test_a_reference_names_nothing_outside_the_store(store):
    (store.root.parent / "private").write_bytes(msgspec.msgpack.encode("private"))
    async with running(()) as (_, client):
        with pytest.raises(StoredValueLost, match="is missing"):
            await client.load({"$stored": b"\0timeball:value../private", "$bytes": 8})


async def test_a_damaged_object_is_not_returned(store):
    async with running() as (_, client):
        job = await echo.submit(client, HUGE)
        await job.result()
        [key] = copies(store)
        (store.root / key).write_bytes(msgspec.msgpack.encode("other"))
        with pytest.raises(StoredValueLost, match="is damaged"):
            await job.result()


async def test_an_outage_repeats_no_checkpoint_and_delays_no_small_job(store):
    async with running() as (cluster, client):
        await store.kill()
        job = await research.submit(client, 2_000_000)
        await job.send_message("notes", "short")
        with pytest.raises(Unavailable, match="the store"):
            await echo.submit(client, HUGE)
        assert await (await echo.submit(client, "small")).result(wait_ms=1_000) == "small"
        await cluster.advance(minutes=1)
        assert (await client.execution(job.id)).checkpoints == 0
        await store.start()
        assert await job.result() == [2_000_000, 5, 2_000_001]
        assert calls == ["download"]


async def test_a_report_that_is_sent_long_after_its_upload_renews_the_object(store):
    async with running(()) as (cluster, client):
        job = await echo.submit(client, "small")
        [held] = (await client.claim(worker="slow")).executions
        report = await client._with_stored(Success(held.execution_id, held.token, HUGE))
        await sweep_for(cluster, 1)
        await client.complete([report])
        assert len(copies(store)) == 2
        assert await job.result() == HUGE


# --- deletion ------------------------------------------------------------------------------------


async def test_the_object_of_a_failed_submit_is_deleted_after_two_waits(store):
    async with running(()) as (cluster, client):
        with pytest.raises(InvalidRequest):
            await client.create(payload=HUGE, priority=99)
        counts = []
        for _ in range(5):
            await client.clean_store()
            counts.append(len(copies(store)))
            await cluster.advance(minutes=31)
        assert counts == [1, 1, 1, 1, 0]
        assert objects_in(store.url) == []


async def test_workers_delete_objects_by_themselves(store):
    async with running() as (cluster, client):
        with pytest.raises(InvalidRequest):
            await client.create(payload=HUGE, priority=99)
        await cluster.advance(3 * HOUR)
        assert objects_in(store.url) == []


async def test_waiting_dead_recurring_and_suspended_work_keeps_its_objects(store):
    async with running() as (cluster, client):
        later = await echo.with_options(delay=5 * HOUR).submit(client, LARGE + "later")
        dead = await measure.submit(client, LARGE + "dead", order=-1)
        suspended = await research.submit(client, 100_000)
        every = Every(interval_ms=86_400_000)
        await client.put_job("daily", schedule=every, payload=echo.envelope(LARGE + "daily"))
        steps = Workflow(echo.step(LARGE + "step")).steps
        await client.put_job("steps", schedule=every, steps=steps)
        await sweep_for(cluster, 4)
        assert len(copies(store)) == 5
        await suspended.send_message("notes", "short")
        assert await suspended.result() == [100_000, 5, 100_001]
        again = await client.rerun(dead.id, {"order": 1})
        assert await measure.result(client, again.execution_id) == 100_004
        assert await later.result() == LARGE + "later"


async def test_a_continuation_and_a_waiter_keep_the_objects_of_a_job_that_is_gone(store):
    @task
    async def reader() -> int:
        run = current_execution()
        text = await run.wait_for("echo", await echo.aenqueue(HUGE))
        await run.sleep("pause", 5 * HOUR)
        return len(text + await run.checkpoint("download", download, 100_000))

    async with running([reader, echo]) as (cluster, client):
        job = await reader.submit(client)
        await cluster.advance(minutes=1)
        await job.cancel()
        continued = await job.continue_from()
        await client.update_queue("default", archive_keep_ms=1_000)
        group = cluster._node.group
        forgetful = msgspec.structs.replace(group.state.settings, keep_finished=0)
        await group.commit.propose(Lead("a", forgetful))
        await sweep_for(cluster, 4)
        with pytest.raises(NotFound):
            await client.execution(job.id)
        assert await continued.result() == len(HUGE) + 100_000


async def test_a_value_is_kept_although_a_snapshot_cuts_its_reference_in_two(store):
    @task
    async def collect(padding: int) -> int:
        run = current_execution()
        for size in [60_000] * 17 + [padding]:
            await run.checkpoint("page", download, size)
        text = await run.checkpoint("large", download, 500_000)
        await run.receive("go")
        return len(text)

    def pieces():
        return list(cluster._node.group.state.dump())

    async with running([collect]) as (cluster, client):
        job = await collect.submit(client, 40_000)
        await cluster.advance(seconds=5)
        [rest] = [piece for piece in pieces() if STORED_MARK in piece]
        beyond = rest.index(STORED_MARK) - CHUNK_HEAD.size
    async with running([collect]) as (cluster, client):
        job = await collect.submit(client, 40_000 - beyond - 8)
        await sweep_for(cluster, 4)
        assert not any(STORED_MARK in piece for piece in pieces())
        await job.send_message("go")
        assert await job.result() == 500_000


async def finished_long_ago(cluster, client):
    """Return a job that only the archive has."""
    await client.update_queue("default", archive_keep_ms=30 * 86_400_000)
    job = await echo.submit(client, HUGE)
    async with Worker(cluster.client(), tasks=[echo]):
        await job.result()
    await cluster.advance(days=8)
    await client.create(queue="other")
    assert cluster._node.group.state.job(int(job.job_id)) is None
    return job


async def test_the_history_keeps_its_objects_until_retention(store):
    async with running(()) as (cluster, client):
        job = await finished_long_ago(cluster, client)
        await sweep_for(cluster, 3)
        assert await job.result() == HUGE
        await client.update_queue("default", archive_keep_ms=1_000)
        await sweep_for(cluster, 3)
        assert objects_in(store.url) == []


async def test_nothing_is_deleted_while_an_archive_is_incomplete(store):
    async with running(()) as (cluster, client):
        await finished_long_ago(cluster, client)
        cluster._node.group.services.archive.feed.skipped_index = 10**9
        with pytest.raises(Unavailable, match="cannot search its history"):
            await client.clean_store()
        assert objects_in(store.url) == copies(store) != []


def access_to(url):
    return Client("http://127.0.0.1:1")._access(Store(url), GiveUpPolicy(each_ms=30_000))


async def sweep(store, cluster, now_ms, *, used=False, between=None):
    one = Sweep(store, StoreInfo(cluster=cluster, now_ms=now_ms), {})
    prefixes = await one.next_prefixes()
    if between is not None:
        await between
    await one.apply(UnusedValues(prefixes=[] if used else prefixes, cluster=cluster, now_ms=now_ms))
    return one


async def upload(store, cluster, now_ms, value=b"value"):
    digest, info = hashlib.sha256(value).digest(), StoreInfo(cluster=cluster, now_ms=now_ms)
    await stored_copies.write(store, digest, memoryview(value), info)
    return digest


A, B, HOUR_MS = "a" * 16, "b" * 16, 3_600_000


async def test_a_deletion_that_was_decided_earlier_spares_a_new_upload(store):
    opened = access_to(store.url)
    digest = await upload(opened, A, 0)
    await sweep(opened, A, HOUR_MS)
    done = await sweep(opened, A, 2 * HOUR_MS, between=upload(opened, A, 2 * HOUR_MS))
    assert done.result.deleted == 1
    assert await stored_copies.read(opened, digest) == b"value"


async def test_a_value_that_is_found_in_use_again_waits_anew(store):
    opened = access_to(store.url)
    digest = await upload(opened, A, 0)
    await sweep(opened, A, HOUR_MS)
    await sweep(opened, A, HOUR_MS + 1, used=True)
    await sweep(opened, A, 2 * HOUR_MS)
    assert await stored_copies.read(opened, digest) == b"value"


@pytest.mark.parametrize("short_upload_s", [None, 0, 30])
async def test_the_keep_of_the_uploader_holds_against_a_shorter_one(store, short_upload_s):
    long, short = (access_to(f"{store.root}?keep={keep}") for keep in ("35s", "10s"))
    if short_upload_s == 0:
        await upload(access_to(f"{store.root}?keep=30s"), A, 0)
    await upload(long, A, 0)
    if short_upload_s == 30:
        await upload(short, A, 30_000)
    for now_s in range(40, 75, 2):
        await sweep(short, A, now_s * 1_000)
        assert copies(store)
    await sweep(short, A, 75_000)
    assert objects_in(store.url) == []


async def test_a_name_has_the_form_that_earlier_releases_read_and_theirs_are_swept(store):
    opened = access_to(store.url)
    await upload(opened, A, 1_800_000_000_000)
    [key] = copies(store)
    assert re.fullmatch(r"[0-9a-f]{64}/a{16}-\d{1,16}-[0-9a-f]{16}", key)
    (store.root / key).rename(store.root / f"{key[:81]}-{HOUR_MS}-{'f' * 16}")
    for hours in (1, 2):
        await sweep(opened, A, hours * HOUR_MS)
    assert objects_in(store.url) == []


async def test_a_sweep_judges_a_value_whole_although_a_page_ends_within_it(store, monkeypatch):
    opened = access_to(store.url)
    digests = [await upload(opened, A, 0, bytes([number])) for number in range(7)]
    await sweep(opened, A, HOUR_MS)
    for number in range(0, 7, 2):
        await upload(opened, A, 2 * HOUR_MS, bytes([number]))
    every = opened.store.backend.keys

    def page(folder="", after=""):
        return every(folder, after)[: None if folder else 3]

    monkeypatch.setattr("timeball.client.store.sweep.PAGE_KEYS", 3)
    monkeypatch.setattr(opened.store.backend, "keys", page)
    result = (await sweep(opened, A, 2 * HOUR_MS)).result
    assert (result.kept, result.deleted) == (4, 3)
    assert [key[:64] for key in objects_in(store.url)] == sorted(x.hex() for x in digests[::2])


async def test_a_cluster_neither_deletes_nor_reuses_the_objects_of_another_until_it_adopts_them(
    store,
):
    opened = access_to(store.url)
    await upload(opened, A, 0)
    await upload(opened, B, 0)
    (store.root / "notes.txt").touch()
    for hours in (1, 2):
        result = (await sweep(opened, B, hours * HOUR_MS)).result
    assert result.other_clusters == {A: 1}
    assert [key[65:81] for key in objects_in(store.url)] == [A]
    await Sweep(opened, StoreInfo(cluster=B, now_ms=0), {}).adopt(A)
    for hours in (3, 4):
        await sweep(opened, B, hours * HOUR_MS)
    assert objects_in(store.url) == []
    assert (store.root / "notes.txt").exists()


async def test_an_upload_makes_a_copy_for_each_cluster(store):
    for cluster in (A, B, A):
        await upload(access_to(store.url), cluster, 0)
    assert [key[65:81] for key in objects_in(store.url)] == [A, B]


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_bucket_refuses_a_fork_in_which_it_would_hang():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        options = f"endpoint=http://127.0.0.1:{unused.getsockname()[1]}&region=us-east-1"
        bucket = Store(f"s3://values?{options}&access_key_id=test&secret_access_key=test").backend
        with pytest.raises(OSError, match="S3"):
            bucket.keys()
        if not (child := os.fork()):
            signal.alarm(20)
            try:
                bucket.keys()
            finally:
                os._exit(0 if isinstance(sys.exception(), InvalidRequest) else 1)
        assert os.waitpid(child, 0)[1] == 0


async def test_only_the_large_arguments_of_a_django_task_are_moved(store):
    call = {"args": [1, HUGE], "kwargs": {"order": 7, "text": LARGE}, "backend": "default"}
    payload = {"task": "mail", "args": {"call": {**call, "enqueued_at": "2026-01-01T00:00:00Z"}}}
    async with running(()) as (cluster, client):
        created = await client.create(payload=payload)
        assert len(copies(store)) == 2
        [found] = [each async for each in client.search_executions("order=7")]
        assert found.job_id == created.job_id
        async with Worker(cluster.client(), "default", lambda run: run.payload == payload):
            assert (await client.wait(created.execution_id)).result is True


async def test_a_reference_survives_an_edit_of_the_json_form_of_its_job(store):
    call = {"args": [1, LARGE], "kwargs": {}, "backend": "default", "enqueued_at": "2026-01-01"}
    async with running(()) as (_, client):
        created = await client.create(payload={"task": "mail", "args": {"call": call}})
        shown = msgspec.to_builtins((await client.job(created.job_id)).payload)
        positional = shown["args"]["call"]["args"]
        positional[0] = 2
        updated = await client.create(payload={"task": "mail", "args": {"call": call}})
        await client.update_job(updated.job_id, payload=shown)
        await client.cancel(created.job_id)
        for job in (updated, await client.rerun(created.job_id, {"args": positional})):
            payload = await client._load_payload((await client.job(job.job_id)).payload)
            assert payload["args"]["call"]["args"] == [2, LARGE]
        positional += ["x" * 200] * 400  # too short to be moved
        with pytest.raises(InvalidRequest, match="send the stored value itself"):
            await client.update_job(updated.job_id, payload=shown)


@pytest.mark.parametrize(("inline", "moved"), [("64KiB", "abc"), ("256KiB", "bc"), ("1MiB", "c")])
def test_the_setting_inline_decides_which_values_move(tmp_path, inline, moved):
    args = {"a": "a" * 70_000, "b": "b" * 400_000, "c": "c" * 600_000}
    body = msgspec.msgpack.encode({"payload": {"task": "t", "args": args}, "result": args["b"]})
    size = Store(f"{tmp_path}?inline={inline}").inline_bytes
    sent = Extraction(moves=True, escapes=True, inline_bytes=size).request(fields_of(body))
    assert [name for name, one in sent["payload"]["args"].items() if is_reference(one)] == [*moved]
    assert is_reference(sent["result"]) == ("b" in moved)


async def test_an_erase_deletes_at_once_the_values_that_no_other_job_uses(store):
    async with running() as (_, client):
        for value, order in ((LARGE + "own", 7), (LARGE + "shared", 7), (LARGE + "shared", 8)):
            await (other := await echo.submit(client, value, order)).result()
        assert len(copies(store)) == 2
        erasure = await client.erase_jobs(args={"order": 7})
        assert (len(erasure.erased), erasure.stored_values, erasure.warnings) == (2, 1, [])
        assert len(copies(store)) == 1
        assert await echo.result(client, other.id) == LARGE + "shared"


async def test_an_erase_keeps_a_value_whose_submit_was_in_flight(store):
    async with running() as (cluster, client):
        await (await echo.submit(client, LARGE, 7)).result()
        in_flight = await client._as_if_stored(NewJob(payload=echo.envelope(LARGE, 8)))
        erasing = asyncio.create_task(client.erase_jobs(args={"order": 7}))
        await cluster.advance(seconds=1)
        call = HttpCall("POST", "/v1/jobs", JobCreated, msgspec.msgpack.encode(in_flight))
        created = await BaseClient._call(client, call)
        await cluster.advance(seconds=2)
        assert (await erasing).stored_values == 0
        assert await echo.result(client, created.execution_id) == LARGE


async def test_a_submit_that_outlasts_an_erase_of_an_equal_value_keeps_it(store, monkeypatch):
    send, erased = BaseClient._call, asyncio.Event()

    async def delayed(client, call, *limit):
        if call.path == "/v1/jobs":
            await erased.wait()
        return await send(client, call, *limit)

    async with running([]) as (cluster, client):
        await client.cancel((await echo.submit(client, LARGE, 7)).job_id)
        monkeypatch.setattr(BaseClient, "_call", delayed)
        submitting = asyncio.create_task(client.create(payload=echo.envelope(LARGE, 8)))
        await cluster.advance(seconds=1)
        assert (await client.erase_jobs(args={"order": 7})).stored_values == 1
        erased.set()
        payload = (await client.job((await submitting).job_id)).payload
        assert await client.load(payload["args"]["value"]) == LARGE


async def test_an_erase_without_the_store_says_that_values_remain(store, monkeypatch):
    async with running() as (_, client):
        await (await echo.submit(client, LARGE, 7)).result()
        monkeypatch.delenv("TIMEBALL_STORE")
        [warning] = (await client.erase_jobs(args={"order": 7})).warnings
        assert "this process has no store" in warning
        assert len(copies(store)) == 1
