"""A job's handle, and the one id with which its task finds it again."""

import asyncio
import pickle
from datetime import timedelta

import pytest

from timeball import (
    App,
    Debounce,
    Every,
    NonRetryable,
    NotFound,
    Retry,
    TaskFailed,
    Workflow,
    current_execution,
    task,
)
from timeball.client import Conflict
from timeball.client.api.sync_client import run_sync
from timeball.client.messages import clip
from timeball.client.transport.flow import HttpCall
from timeball.testing import ImmediateCluster, RecordingCluster, SyncVirtualCluster, VirtualCluster

MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)
app = App("shop", queue="imports")


@app.task(retry=Retry(initial_delay=HOUR), aliases=["old.ingest"])
async def ingest(url: str) -> str:
    run = current_execution()
    if url == "flaky" and run.attempt == 1:
        run.progress(5)
        raise OSError
    if url == "bad":
        raise NonRetryable
    await asyncio.sleep(10)
    run.progress(50)
    await asyncio.sleep(60)
    return url.upper()


@app.task
async def approve() -> int:
    run = current_execution()
    await run.checkpoint("report", run.progress, "asked")
    return await run.receive("amount", int) + await run.receive("amount", int)


@app.task
async def secret() -> str:
    return "secret"


@pytest.fixture
def cluster():
    with SyncVirtualCluster(tasks=app, patience=MINUTE) as cluster:
        yield cluster


def test_stored_id_follows_a_job_to_its_result(cluster):
    stored = ingest.with_options(delay=MINUTE).enqueue("a").id
    job = ingest.job(stored)
    assert (job.id, job.state(), job.progress()) == (stored, "scheduled", None)
    cluster.advance(MINUTE + timedelta(milliseconds=5))
    assert job.state() == "running"
    cluster.advance(seconds=20)
    assert job.progress() == 50
    with pytest.raises(TimeoutError):
        job.result(wait=timedelta(seconds=1))
    assert (job.result(), job.state(), job.cancel()) == ("A", "succeeded", False)


async def test_async_handle_has_the_same_methods():
    async with VirtualCluster(tasks=app) as cluster:
        job = await approve.ajob((await approve.aenqueue()).id)
        await cluster.run_due()
        assert (await job.state(), await job.progress()) == ("suspended", "asked")
        await job.send_message("amount", 1)
        await job.send_message("amount", 2)
        assert await job.result(wait=MINUTE) == 3
        other = await approve.aenqueue()
        assert await other.cancel()
        with pytest.raises(NotFound):
            await ingest.ajob(other.id)


def test_cancel_interrupts_a_running_job(cluster):
    job = ingest.job(ingest.enqueue("a").id)
    cluster.advance(seconds=5)
    assert job.cancel()
    with pytest.raises(TaskFailed):
        job.result(wait=timedelta(seconds=10))
    assert job.state() == "cancelled"


def test_progress_ends_with_an_attempt_but_not_with_a_suspension(cluster):
    flaky, waiting, bad = ingest.enqueue("flaky"), approve.enqueue(), ingest.enqueue("bad")
    cluster.run_due()
    assert (ingest.job(flaky.id).state(), flaky.progress(), bad.state()) == ("retry", 5, "dead")
    while flaky.state() == "retry":
        cluster.advance(seconds=5)
    assert flaky.progress() is None
    waiting.send_message("amount", 1)
    cluster.run_due()
    assert (approve.job(waiting.id).state(), waiting.progress()) == ("suspended", "asked")


def test_each_id_of_a_debounced_job_stays_valid(cluster):
    debounced, ids = ingest.with_options(debounce=Debounce(delay=MINUTE, key="all")), []
    for url in "abc":
        ids.append(debounced.enqueue(url).id)
        cluster.advance(seconds=30)
    assert [ingest.job(each).state() for each in ids] == ["scheduled"] * 3
    assert [ingest.job(each).result() for each in ids] == ["C"] * 3
    first = debounced.enqueue("d").id
    cluster.advance(seconds=30)
    last = debounced.enqueue("e")
    assert (ingest.job(first).cancel(), last.state()) == (True, "cancelled")


def test_idempotent_repeat_has_the_id_of_the_first_job(cluster):
    keyed = ingest.with_options(idempotency_key="k", delay=MINUTE)
    first = keyed.enqueue("a")
    cluster.advance(seconds=5)
    assert keyed.enqueue("a").id == first.id


def test_no_id_of_other_work_gives_a_handle(cluster):
    client = cluster.client()
    same_name = task(name=ingest.name, queue="elsewhere")(secret.function)
    others = [secret.enqueue(), same_name.enqueue(), client.create(queue="imports", payload=[1])]
    ids = [each for job in others for each in (job.job_id, job.execution_id)]
    ids += [Workflow(ingest.step("a")).enqueue().id, "999", "999-1", f"{others[0].job_id}-1"]
    ids += ["", ".", "..", "a/b", "?job=1", "\0", "\ud800", "١", "1" * 5_000, "outbox:" + "0" * 32]
    texts = set()
    for each in ids:
        with pytest.raises(NotFound) as error:
            ingest.job(each)
        texts.add(str(error.value).replace(repr(clip(each, 80)), ""))
    assert len(texts) == 1
    with pytest.raises(TypeError, match="as a string"):
        ingest.job(None)


def test_get_result_refuses_the_job_of_another_task(cluster):
    with pytest.raises(NotFound):
        ingest.get_result(secret.enqueue().id)


def test_task_finds_the_jobs_of_its_alias_and_of_a_copy_in_another_queue(cluster):
    old = task(name="old.ingest", queue="imports")(ingest.function)
    assert ingest.job(old.enqueue("a").id).result() == "A"
    urgent = ingest.with_options(queue="urgent")
    assert urgent.job(urgent.enqueue("a").job_id).state() == "scheduled"


def test_error_says_how_to_find_a_job_in_a_queue_that_its_task_has_left(cluster):
    job = ingest.with_options(queue="former").enqueue("a")
    with pytest.raises(NotFound, match=r"with_options\(queue="):
        ingest.job(job.id)


def test_task_finds_its_job_in_a_queue_that_it_has_left(cluster):
    old, new = (App("shop").task(queue=each)(ingest.function) for each in ("former", "imports"))
    job = old.enqueue("a")
    assert new.job(job.id) == job


def test_deployments_with_queues_of_their_own_do_not_find_each_others_jobs(cluster):
    def deployed(app_queue, **options):
        return App("shop", queue=app_queue).task(name=ingest.name, **options)(ingest.function)

    job = deployed("acme").enqueue("a")
    assert deployed("acme", queue="acme-slow").job(job.id) == job
    with pytest.raises(NotFound):
        deployed("bolt").job(job.id)
    job = deployed("shop", queue="slow").enqueue("a")
    assert deployed("shop").job(job.id) == job


def test_lookup_stays_in_a_queue_that_the_caller_names_or_without_an_app(cluster):
    job = ingest.with_options(queue="tenant-a").enqueue("a")
    for other in ingest.with_options(queue="tenant-b"), task(name=ingest.name)(ingest.function):
        with pytest.raises(NotFound, match=r"with_options\(queue="):
            other.job(job.id)


def test_task_with_a_name_too_long_for_the_cluster_finds_its_job(cluster):
    long = task(name="n" * 300)(secret.function)
    assert long.job(long.enqueue().id).state() == "scheduled"


def test_run_of_a_schedule_cannot_cancel_the_schedule(cluster):
    schedule = secret.put_schedule("hourly", Every(HOUR))
    cluster.advance(hours=1, minutes=1)
    runs = list(cluster.client().executions(job=schedule.job_id))
    for run in runs:
        with pytest.raises(Conflict, match=f"pass the job's id, {schedule.job_id}"):
            secret.job(run.execution_id).cancel()
    with pytest.raises(NotFound):
        secret.job(schedule.job_id)
    assert (len(runs) > 1, cluster.client().job(schedule.job_id).state) == (True, "active")


def test_task_knows_its_own_id_and_scheduled_time():
    @task
    def introspect() -> tuple[str, str]:
        run = current_execution()
        return introspect.job(run.execution_id).id, run.scheduled_at.isoformat()

    with RecordingCluster(start="2030-01-01T00:00Z") as cluster:
        job = introspect.with_options(run_at=cluster.now + HOUR).enqueue()
        cluster.run_until_idle()
        assert job.result() == (job.id, "2030-01-01T01:00:00+00:00")


def test_handles_in_a_checkpoint_work_after_a_replay(timeball_recording):
    flow = Workflow(approve.step())

    @task
    def parent() -> list[bool]:
        run = current_execution().sync
        handles = [run.checkpoint("job", approve.enqueue), run.checkpoint("flow", flow.enqueue)]
        run.sleep("pause", HOUR)
        return [each.cancel() for each in handles]

    job = parent.enqueue()
    timeball_recording.advance(hours=2)
    assert job.result() == [True, True]


def approval(url="", name="approval"):
    return Workflow(approve.step().after(ingest.step(url)), name=name)


def test_workflow_has_the_same_handle(cluster):
    run, step = approval().job(approval("a").enqueue().id), list(approval().steps)[-1]
    assert (run.state(), run.progress()) == ("running", {"done": 0, "total": 2})
    with pytest.raises(Conflict, match="is waiting"):
        run.send_message("amount", 1, step=step)
    with pytest.raises(NotFound):
        run.send_message("amount", 1, step="other")
    cluster.advance(minutes=2)
    assert run.progress() == {"done": 1, "total": 2}
    run.send_message("amount", 1, step=step)
    run.send_message("amount", 2, step=step)
    assert (run.result(wait=MINUTE), run.state(), run.cancel()) == (3, "succeeded", False)


async def test_workflow_is_cancelled_from_a_stored_id_in_async_code():
    async with VirtualCluster():
        run = await approval().ajob((await approval("a").aenqueue()).id)
        assert (await run.cancel(), await run.state()) == (True, "cancelled")
        assert await run.progress() == {"done": 2, "total": 2}


def test_workflow_finds_only_its_own_runs(cluster):
    elsewhere = approve.with_options(queue="elsewhere")
    others = [
        approval(name="other"),
        Workflow(secret.step(), name="approval"),
        Workflow(elsewhere.step(), name="approval"),
    ]
    for each in [*(flow.enqueue().id for flow in others), approve.enqueue().id, "", "..", "w999"]:
        with pytest.raises(NotFound, match="has no run"):
            approval().job(each)
    with pytest.raises(ValueError, match="pass name="):
        approval(name="").job("w1")


def test_only_the_first_cancel_returns_true(cluster):
    job = ingest.with_options(delay=HOUR).enqueue("a")
    other = ingest.job(job.id)
    assert [job.cancel(), job.cancel(), other.cancel(), job.cancel(force=True)] == [
        True,
        *[False] * 3,
    ]


def test_handles_of_one_job_are_the_same_key(cluster):
    urls = {ingest.with_options(idempotency_key=url).enqueue(url): url for url in "aab"}
    assert [urls[ingest.job(job.id)] for job in urls] == ["a", "b"]
    assert len({cluster.client().create(), *pickle.loads(pickle.dumps(list(urls)))}) == 3


def test_what_a_stream_has_shown_counts_as_seen(cluster):
    client = cluster.client()
    job = ingest.submit(client, "a")
    created = client.seen_index
    assert list(job.stream("out")) == []
    assert client.seen_index > created


def test_limit_of_a_stream_reader_is_in_virtual_time(cluster):
    job, began = ingest.enqueue("a"), cluster.now
    with pytest.raises(TimeoutError):
        list(job.stream("out", wait=MINUTE / 2))
    assert MINUTE / 2 <= cluster.now - began < MINUTE


def test_http_cancel_with_the_id_of_a_run_does_not_end_its_schedule(cluster):
    client, schedule = cluster.client(), secret.put_schedule("hourly", Every(HOUR))
    run = client.trigger_job(schedule.job_id).execution_id
    with pytest.raises(Conflict, match="one run of a recurring job"):
        run_sync(client.stepped._call(HttpCall("DELETE", f"/v1/jobs/{run}", dict)))
    assert client.job(schedule.job_id).state == "active"


def test_reader_of_an_inline_cluster_gets_the_items_before_its_limit():
    @task
    async def ask() -> None:
        current_execution().write("out", "question")
        await current_execution().receive("answer")

    with ImmediateCluster():
        items = iter(ask.enqueue().stream("out", wait=MINUTE))
        assert next(items) == "question"
        with pytest.raises(TimeoutError):
            next(items)
