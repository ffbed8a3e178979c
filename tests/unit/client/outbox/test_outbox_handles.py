"""The id of a job in an outbox is valid from the commit on."""

import json
import uuid
from datetime import timedelta

import msgspec
import pytest

from timeball import NotFound, Workflow
from timeball.client import Ending, JobCreated, RowRefused, Worker, current_execution
from timeball.client.outbox import table, waiting, writer


@pytest.fixture
def no_relay(monkeypatch):
    """Rows stay pending until the test relays them, as they do without a test cluster."""
    monkeypatch.setattr(waiting, "is_test_cluster", lambda: False)
    monkeypatch.setattr(writer, "_CHANGE_WAIT_MS", 0)


def test_id_is_valid_before_and_after_the_relay(shop, no_relay):
    job = shop.send.job(shop.commit(7).id)
    assert (job.state(), job.progress()) == ("scheduled", None)
    with pytest.raises(TimeoutError, match="not been relayed"):
        job.cancel()
    shop.outbox.relay()
    with shop.cluster.working(lambda client: Worker(client, tasks=shop.app)):
        assert shop.send.job(job.id).result(wait=timedelta(seconds=5)) == 7
    assert job.state() == "succeeded"


def test_a_stream_is_read_by_the_id_of_a_row(shop):
    @shop.app.task
    async def speak() -> None:
        current_execution().write("words", "hello")

    with shop.connection:
        job = speak.using(shop.connection).enqueue()
    with shop.cluster.working(lambda client: Worker(client, tasks=shop.app)):
        for handle in (job, speak.job(job.id)):
            assert list(handle.stream("words", str)) == ["hello"]
    with pytest.raises(RowRefused):
        list(shop.commit(1, queue="unserved").stream("words"))


def test_job_and_workflow_are_cancelled_by_their_stored_ids(shop):
    flow = Workflow(shop.send.step(1), name="flow")
    with shop.connection:
        run = flow.using(shop.connection).enqueue()
    for handle in (shop.send.job(shop.commit(1).id), flow.job(run.id)):
        assert (handle.cancel(), handle.state()) == (True, "cancelled")


def test_job_of_a_row_has_its_reaction(shop):
    @shop.app.task
    def ended(ending: Ending) -> str:
        return f"{ending.args['number']} is {ending.state}"

    shop.commit(7, on_end=ended).cancel()
    with shop.cluster.working(lambda client: Worker(client, tasks=shop.app)):
        (reaction,) = shop.client.jobs(task=ended.name)
        assert ended.job(reaction.job_id).result() == "7 is cancelled"


def test_job_is_paused_and_resumed_by_its_stored_id(shop):
    job = shop.send.job(shop.commit(1).id)
    assert (job.pause(reason="audit"), job.state()) == (True, "paused")
    assert (job.resume(), job.state()) == (True, "scheduled")


def test_job_is_moved_by_its_stored_id(shop):
    job = shop.send.job(shop.commit(1).id)
    assert job.reschedule(delay=timedelta(days=1))
    assert [each.due for each in shop.cluster.client().executions()] == [False]
    assert job.run_now()
    assert [each.due for each in shop.cluster.client().executions()] == [True]
    assert not shop.commit(1, queue="unserved").run_now()


def test_id_is_not_found_after_a_rollback(shop):
    job = shop.send.using(shop.connection).enqueue(1)
    shop.connection.rollback()
    for call in (job.state, job.progress, job.cancel, job.result, lambda: shop.send.job(job.id)):
        with pytest.raises(NotFound):
            call()


def test_refused_row_is_dead(shop):
    unserved = shop.send.with_options(queue="unserved")
    job = unserved.job(shop.commit(1, queue="unserved").id)
    assert (job.state(), job.progress(), job.cancel()) == ("dead", None, False)
    with pytest.raises(RowRefused):
        job.result()


@pytest.mark.parametrize("is_relayed", [False, True])
def test_row_of_other_work_gives_no_handle(shop, no_relay, is_relayed):
    other = shop.app.task(name="other")(shop.send.function)
    flow = Workflow(shop.send.step(1), name="flow")
    with shop.connection:
        job, run = other.using(shop.connection).enqueue(1), flow.using(shop.connection).enqueue()
    assert (flow.job(run.id).state(), run.progress()) == ("running", None)
    if is_relayed:
        shop.outbox.relay()
    for owner in (
        shop.send.with_options(queue="mail"),
        Workflow(shop.send.step(1), name="another"),
    ):
        for each in (job.id, run.id, shop.commit(1, queue="bills").id):
            with pytest.raises(NotFound):
                owner.job(each)


def test_id_is_valid_until_keep_sent_after_its_job_has_ended(shop):
    def clean_up(ended_before_ms):
        while shop.sender().mark_ended(0):
            continue
        shop.table.prune(ended_before_ms)

    flow = Workflow(shop.send.step(1), name="flow")
    with shop.connection:
        run = flow.using(shop.connection).enqueue()
        jobs = shop.send.using(shop.connection).enqueue_many([(1,)] * (table.BATCH + 50))
    shop.outbox.relay()
    jobs[-1].cancel()
    shop.connection.execute("UPDATE timeball_outbox SET changed_ms = 0")
    shop.connection.commit()
    clean_up(0)
    assert (flow.job(run.id).state(), shop.send.job(jobs[-1].id).state()) == (
        "running",
        "cancelled",
    )
    assert shop.states() == ["done"] * (table.BATCH + 50) + ["ended"]
    clean_up(table.now_ms())
    assert shop.send.job(jobs[0].id).state() == "scheduled"
    with pytest.raises(NotFound):
        shop.send.job(jobs[-1].id)


def test_a_waiting_run_outlasts_the_row_of_a_job_that_it_has_read(shop):
    @shop.app.task
    def follow(job_id: str) -> list[object]:
        result = (job := shop.send.job(job_id)).result()
        current_execution().sync.receive("go")
        return [result, job.state(), job.pause()]

    job = follow.enqueue(shop.commit(7).id)
    shop.outbox.relay()
    with shop.cluster.working(lambda client: Worker(client, tasks=shop.app)):
        shop.cluster.advance(seconds=5)
    shop.cluster.advance(days=9)
    with shop.connection:
        shop.connection.execute("DELETE FROM timeball_outbox")
    job.send_message("go")
    with shop.cluster.working(lambda client: Worker(client, tasks=shop.app)):
        assert job.result(wait=timedelta(seconds=5)) == [7, "succeeded", False]


def test_call_with_a_key_does_not_claim_to_have_created_a_job(shop):
    keyed = shop.send.with_options(idempotency_key="7")
    flow = Workflow(shop.send.step(1)).using(shop.connection)
    keyed.enqueue(7)
    with shop.connection:
        job = keyed.using(shop.connection).enqueue(7)
        plain, of_batch = shop.send.using(shop.connection).enqueue_many([(1,), keyed.prepare(7)])
        run = flow.enqueue(idempotency_key="flow")
        assert (plain.status, flow.enqueue().status) == ("created", "created")
    for handle in (job, of_batch, run):
        assert (handle.status, json.dumps(handle.status)) == ("pending", '"pending"')
        assert handle.status != "refused"
        with pytest.raises(NotFound, match="cannot tell yet"):
            _ = handle.status == "duplicate"
        with pytest.raises(NotFound, match="cannot tell yet"):
            _ = handle.status != "created"
    assert msgspec.json.decode(msgspec.json.encode(job), type=JobCreated).execution_id == job.id
    assert shop.outbox.created(job.id).status == "duplicate"


def test_messages_stay_distinct_in_a_test_that_fixes_uuid4(shop, monkeypatch):
    monkeypatch.setattr(uuid, "uuid4", lambda: uuid.UUID(int=1))
    with shop.connection:
        send = shop.send.using(shop.connection)
        jobs = [send.send_or_start("7", "note", text, args=(7,)) for text in ("a", "b")]
    assert [shop.outbox.created(job.id).status for job in jobs] == ["created", "created"]


def test_repeat_with_a_request_id_creates_no_second_job(shop):
    for number in (1, 2, 1):
        shop.commit(number, request_id=f"request-{number}")
    shop.commit(3, request_id="first", idempotency_key="3")
    shop.commit(3, request_id="second", idempotency_key="3")
    shop.outbox.relay()
    assert (shop.numbers(), shop.outbox.status().refused) == ([1, 2, 3], 0)


def test_repeated_send_or_start_with_a_request_id_sends_one_message(shop):
    for _ in range(2):
        job = shop.send.with_options(request_id="r").send_or_start("key", "topic", args=(1,))
    assert job.status == "duplicate"
    assert len(list(shop.client.unread_messages(job.id))) == 1
