"""Client methods take the id of a job or of its execution, wherever that is unambiguous."""

import asyncio
from datetime import timedelta

import pytest
from msgspec.structs import replace

from support.archive.history_nodes import history_nodes  # noqa: F401
from support.raft_harness import virtual
from timeball.client import (
    Conflict,
    Debounce,
    Every,
    NonRetryable,
    NotFound,
    PermissionDenied,
    Retry,
    current_execution,
    errors,
    task,
    use_client,
)
from timeball.testing import RecordingCluster

HOUR = timedelta(hours=1)


@task(queue="mail")
async def nap() -> None:
    await current_execution().sleep("nap", HOUR)
    raise NonRetryable


@pytest.fixture
def cluster():
    with RecordingCluster(raise_errors=False) as cluster:
        yield cluster


@pytest.mark.parametrize(("method", "status"), [("replay", "replayed"), ("purge", "purged")])
def test_a_dead_letters_id_may_stand_in_place_of_a_list(cluster, method, status):
    job = nap.enqueue()
    cluster.run_until_idle()
    assert [each.status for each in getattr(cluster.client(), method)(job.id)] == [status]


def test_methods_for_executions_take_a_job_id(cluster):
    client, job = cluster.client(), nap.enqueue()
    cluster.run_due()
    assert client.wait(job.job_id, wait_ms=0) == client.execution(job.execution_id)
    assert client.send_message(job.job_id, "hello").execution_id == job.execution_id
    assert [each.name for each in client.unread_messages(job.job_id)] == ["hello"]
    assert [each.name for each in client.checkpoints(job.job_id)] == ["nap"]
    client.end_sleep(job.job_id)
    cluster.run_due()
    assert [each.status for each in client.replay([job.job_id, "99"])] == ["replayed", "unknown"]
    cluster.run_due()
    assert client.purge([job.job_id])[0].status == "purged"


def test_methods_for_jobs_take_an_execution_id(cluster):
    client, job, other = cluster.client(), nap.enqueue(), nap.enqueue()
    client.update_job(job.id, priority=9)
    assert client.job(job.id).priority == 9
    assert [each.execution_id for each in client.executions(job=job.id)] == [job.id]
    assert {each.job_id for each in client.events(after=0, job=job.id, follow=False)} == {
        job.job_id
    }
    assert client.preview_bulk("cancel", job=job.id).matched == 1
    assert client.cancel(job.id).status == "cancelled"
    assert client.rerun(job.id).status == "created"
    cluster.run_until_idle()
    assert client.purge_matching(job=other.id) == 1


def test_ids_of_a_recurring_job_are_refused_where_they_are_ambiguous(cluster):
    client = cluster.client()
    job = client.create(schedule=Every(HOUR))
    for call in (client.execution, client.end_sleep, lambda given: client.replay([given])):
        with pytest.raises(NotFound, match="recurs: pass the id of one of its executions"):
            call(job.job_id)
    for call in (
        client.cancel,
        client.pause_job,
        lambda given: client.start_bulk("cancel", job=given),
        lambda given: client.purge_matching(job=given),
    ):
        with pytest.raises(Conflict, match="one run of a recurring job"):
            call(job.execution_id)


@virtual
async def test_submit_key_finds_an_archived_job_by_any_of_its_ids(history_nodes):  # noqa: F811
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    debounced = nap.with_options(debounce=Debounce("k", delay_ms=100))
    ids = [(await debounced.submit(client)).id]
    await asyncio.sleep(0.05)
    ids += [(job := await debounced.submit(client)).id, job.job_id]
    (final,) = await nodes.finish()
    await nodes.run(20, queue="other")
    assert not nodes.in_memory(final)
    with use_client(nodes.client(key=await nodes.create_key("web", "submit", queues=["mail"]))):
        for each in ids:
            found = await nap.ajob(each)
            assert (await found.state(), await found.cancel()) == ("succeeded", False)
    with use_client(nodes.client(key=await nodes.create_key("x", "submit", queues=["other"]))):
        for each in ids:
            with pytest.raises(NotFound):
                await nap.ajob(each)


def test_job_id_is_found_on_a_server_that_does_not_name_its_execution(cluster, monkeypatch):
    convert = errors.from_problem
    monkeypatch.setattr(errors, "from_problem", lambda x: convert(replace(x, replaced_by="")))
    job = nap.enqueue()
    assert cluster.client().execution(job.job_id).execution_id == job.id


@virtual
async def test_submit_key_moves_only_unstarted_jobs_of_its_queues(history_nodes):  # noqa: F811
    nodes = history_nodes()
    admin, hour = await nodes.ready(), timedelta(hours=1)
    own = nodes.client(key=await nodes.create_key("web", "submit", queues=["mail"]))
    other = nodes.client(key=await nodes.create_key("x", "submit", queues=["other"]))
    job = await own.create(queue="mail", retry=Retry(initial_delay=hour), expires_after_ms=9 * hour)
    assert await own.reschedule(job.job_id, delay=hour)
    with pytest.raises(NotFound):
        await other.run_now(job.execution_id)
    assert await own.run_now(job.execution_id)
    await nodes.finish(error="OSError")
    with pytest.raises(PermissionDenied, match="operate"):
        await own.run_now(job.execution_id)
    assert await admin.run_now(job.execution_id)
