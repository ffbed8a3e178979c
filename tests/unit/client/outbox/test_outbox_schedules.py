"""Rows that put or delete a schedule, however late or often they are sent."""

from contextlib import closing
from datetime import datetime, timedelta

import pytest

from timeball.client import App, At, Every, NotFound, messages
from timeball.client.api.sync_client import run_sync
from timeball.client.cli.declarations import Deploy
from timeball.client.outbox import adapters
from timeball.client.outbox.schedule_changes import send_earlier_changes
from timeball.client.runtime.mistakes import warn_of_repeated_put
from timeball.client.tasks import schedules
from timeball.client.worker.hosting.discovery import Discovered

HOURLY = Every(interval_ms=3_600_000)


def change(shop, number, *, checked=True, task=None):
    """Commit a put with this argument, or a delete for None, as a call inside `atomic()` does."""
    task = task or shop.send
    job = None if number is None else schedules._job(task, HOURLY, (number,), {})
    seen = run_sync(schedules._find(shop.client.stepped, task, "ann")) if checked else None
    with shop.connection:
        run_sync(schedules._write(adapters.borrow(shop.connection), task, "ann", job, seen))


def argument(shop):
    try:
        return shop.client.job_by_name("mail.ann").payload["args"]["number"]
    except NotFound:
        return None


def read_now_and_send_later(shop):
    rows = shop.table.pending((), 1_000_000)
    return lambda: shop.sender().send(lambda _: rows)


@pytest.mark.parametrize("checked", [True, False])
@pytest.mark.parametrize("numbers", [(1, 2, 3), (None, 1), (1, None), (None, 1, None, 2)], ids=str)
def test_last_of_several_pending_changes_wins(shop, numbers, checked):
    shop.send.put_schedule("ann", HOURLY, 0)
    for number in numbers:
        change(shop, number, checked=checked)
    shop.outbox.relay()
    assert (argument(shop), set(shop.states())) == (numbers[-1], {"done"})


def test_past_timer_of_a_late_run_is_accepted_after_that_run_has_ended(shop, monkeypatch):
    first = shop.cluster.now + timedelta(minutes=1)
    shop.send.put_schedule("ann", At(first), 1)
    shop.cluster.advance(minutes=5)
    (run,) = shop.client.claim(worker="w", queue="mail").executions
    monkeypatch.setattr(schedules, "_caller", lambda: run.execution_id)
    job = schedules._job(shop.send, At(first + timedelta(minutes=1)), (2,), {})
    seen = run_sync(schedules._find(shop.client.stepped, shop.send, "ann", job["schedule"]))
    with shop.connection:
        run_sync(schedules._write(adapters.borrow(shop.connection), shop.send, "ann", job, seen))
    shop.client.complete([messages.Success(run.execution_id, run.token)])
    shop.outbox.relay()
    (second,) = shop.client.claim(worker="w", queue="mail", wait_ms=1_000).executions
    assert second.payload["args"]["number"] == 2


def test_repeated_send_does_not_revive_a_deleted_schedule(shop):
    change(shop, 1)
    frozen = read_now_and_send_later(shop)
    change(shop, None)
    shop.outbox.relay()
    frozen()
    assert argument(shop) is None


@pytest.mark.parametrize(("row", "direct"), [(1, None), (1, 2), (None, 2)])
def test_late_row_does_not_undo_a_change_from_elsewhere(shop, row, direct):
    change(shop, 0), change(shop, None), shop.outbox.relay()
    shop.send.put_schedule("ann", HOURLY, 0)
    change(shop, row)
    frozen = read_now_and_send_later(shop)
    if direct is None:
        shop.send.delete_schedule("ann")
    else:
        shop.send.put_schedule("ann", HOURLY, direct)
    shop.outbox.relay()
    [refused] = shop.outbox.rows()
    assert "after this row was written" in refused.result.problem.detail
    assert argument(shop) == direct
    change(shop, 3), shop.outbox.relay()
    assert shop.outbox.retry([refused.key]) == []
    frozen()
    assert argument(shop) == 3
    assert shop.outbox.discard([refused.key]) == [refused.key]


@pytest.mark.parametrize("is_split", [False, True])
def test_delete_does_not_overtake_a_put_that_waits_for_room(shop, is_split):
    shop.client.drain_queue("mail")
    change(shop, 1), shop.commit(0, queue="bills"), change(shop, None)
    if is_split:
        with shop.connection:
            shop.connection.execute("UPDATE timeball_outbox SET body = x'01' WHERE id = 2")
    shop.sender().send()
    shop.client.resume_queue("mail")
    shop.outbox.relay()
    assert (argument(shop), shop.outbox.status().pending) == (None, 0)


def test_direct_change_is_not_undone_by_a_row_that_a_relay_has_in_hand(shop):
    shop.client.drain_queue("mail")
    change(shop, 1)
    frozen = read_now_and_send_later(shop)
    with closing(shop.outbox.database.connect()) as link:
        send_earlier_changes([link], shop.client, "mail.ann")
    shop.send.delete_schedule("ann")
    shop.client.resume_queue("mail")
    frozen()
    assert (argument(shop), shop.outbox.status().pending) == (None, 0)


@pytest.mark.parametrize("number", [1, None])
def test_unchecked_row_leaves_the_schedule_of_another_task_alone(shop, number):
    @shop.app.task
    def other(number: int) -> None: ...

    shop.send.put_schedule("ann", HOURLY, 0)
    change(shop, number, checked=False, task=other)
    shop.outbox.relay()
    assert (argument(shop), shop.states()) == (0, ["refused"])


@pytest.mark.parametrize("checked", [True, False])
@pytest.mark.parametrize("number", [1, None])
def test_rows_of_old_and_new_code_reach_a_schedule_that_a_deploy_has_moved(shop, number, checked):
    def deploy(task):
        run_sync(Deploy(Discovered([task]))._send_tasks(shop.client.stepped))

    app = App(shop.app.name, queue="mail")
    moved = app.task(name=shop.send.name, queue="bills")(shop.send.function)
    deploy(shop.send)
    shop.send.put_schedule("ann", HOURLY, 0)
    change(shop, 2, checked=checked)
    change(shop, number, checked=checked, task=moved)
    deploy(moved)
    while moved.get_schedule("ann").queue != "bills":
        pass
    shop.outbox.relay()
    assert (argument(shop), set(shop.states())) == (number, {"done"})
    assert len(moved.list_schedules()) == (number is not None)


def test_repeated_row_runs_an_immediate_schedule_once(shop):
    job = schedules._job(shop.send, Every(months=1, immediately=True), (1,), {})
    for _ in range(2):
        with shop.connection:
            run_sync(
                schedules._write(adapters.borrow(shop.connection), shop.send, "ann", job, None)
            )
        shop.outbox.relay()
    view = shop.client.job_by_name("mail.ann")
    assert (view.schedule.months, view.version, view.timetable.fired) == (1, 1, 2)


def test_rows_do_not_start_an_ended_schedule_again_until_one_deletes_it(shop, monkeypatch):
    monkeypatch.setitem(
        globals(), "HOURLY", Every(interval_ms=3_600_000, max_runs=1, immediately=True)
    )
    for number, created in ((1, 1), (1, 1), (None, 1), (1, 2)):
        change(shop, number)
        shop.outbox.relay()
        assert len(list(shop.client.jobs(queue="mail"))) == created
    assert set(shop.states()) <= {"sent", "done"}


def test_row_of_a_run_deletes_its_schedule_and_lets_the_run_finish(shop, monkeypatch):
    shop.client.trigger_job(job_id := shop.send.put_schedule("ann", HOURLY, 0).job_id)
    (run,) = shop.client.claim(queue="mail", worker="w").executions
    monkeypatch.setattr(schedules, "_caller", lambda: run.execution_id)
    change(shop, None)
    shop.outbox.relay()
    assert argument(shop) is None
    assert not shop.client.execution(run.execution_id).cancel_requested
    assert shop.client.job(job_id).state == "active"


@pytest.mark.parametrize("sent", [0, 1, 2], ids=lambda count: f"{count} sent before")
def test_rows_give_notice_and_withdraw_it_however_they_are_batched(shop, monkeypatch, sent):
    first = shop.client.preview_schedule(HOURLY).fires[0].nominal_at
    soon = datetime.fromisoformat(first) - timedelta(minutes=1)
    for number, until in enumerate([None, soon, None]):
        monkeypatch.setitem(globals(), "HOURLY", Every(interval_ms=3_600_000, until=until))
        change(shop, number)
        if number < sent:
            shop.outbox.relay()
    shop.outbox.relay()
    assert (argument(shop), set(shop.states())) == (2, {"done"})


def test_rows_that_move_a_schedule_by_hand_leave_it(shop):
    def send(number: int) -> None: ...

    old, new = (App("moves").task(name="send", queue=queue)(send) for queue in ("mail", "bills"))
    old.put_schedule("ann", HOURLY, 0)
    change(shop, 1, task=new)
    change(shop, None, task=new.with_options(queue="mail"))
    shop.outbox.relay()
    assert (argument(shop), set(shop.states())) == (1, {"done"})


@pytest.mark.parametrize("deletes", [False, True])
@pytest.mark.parametrize("warning", ["delete_schedule", "`anchor`"])
def test_sender_logs_the_warning_of_a_put_unless_a_delete_came_first(
    shop, monkeypatch, caplog, deletes, warning
):
    warn_of_repeated_put.cache_clear()
    first = second = Every(interval_ms=3_600_000, max_runs=1, immediately=True)
    if warning == "`anchor`":
        first, second = HOURLY, Every(interval_ms=3_600_000, start="2020-01-01T00:17:01Z")
    shop.send.put_schedule("ann", first, 1)
    monkeypatch.setitem(globals(), "HOURLY", second)
    for number in [None] * deletes + [1]:
        change(shop, number)
    shop.outbox.relay()
    assert (warning in caplog.text, set(shop.states())) == (not deletes, {"done"})
