"""The rows that wait in an outbox: tenants take turns, and a cancel or an erase counts them."""

import asyncio
import random
from itertools import combinations

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from timeball.client import Every, Workflow
from timeball.client.cli import main
from timeball.client.messages import JobPut, OfTask, ScheduleChange
from timeball.client.outbox import backlog, sender, table
from timeball.client.outbox.backlog import Backlog
from timeball.client.outbox.validation import schedule_row
from timeball.cluster.services.outbox_reports import OutboxReports


@pytest.fixture(autouse=True)
def _small_rounds(monkeypatch):
    monkeypatch.setattr(table, "BATCH", 4)
    monkeypatch.setattr(sender, "BATCH", 4)


def commit(shop, count, **options):
    with shop.connection:
        send = shop.send.with_options(**options).using(shop.connection)
        send.enqueue_many([(number, "import-7") for number in range(count)])


def report(shop, relay="first", outbox="shop.db"):
    """Do what a relay does every second, which sends one round."""
    sending = shop.sender()
    sending.refresh()
    Backlog(shop.table, outbox, relay).report(sending)
    return sending


def drain(sending):
    while sending.send():
        pass


def cancel(shop, **filters):
    """Return how many were cancelled, and how many are said to be in the outbox."""
    preview = shop.client.preview_bulk("cancel", **filters)
    done = shop.client.wait_for_bulk(shop.client.start_bulk("cancel", **filters).bulk_id)
    assert done.left_alone == preview.left_alone
    return done.changed, sum(x.count for x in done.left_alone if x.reason == "in_outbox")


def test_cancel_counts_the_rows_that_wait_until_they_have_arrived(shop):
    commit(shop, 30)
    report(shop)
    assert cancel(shop, args={"text": "import-7"}) == (4, 26)
    shop.outbox.relay()
    report(shop)
    assert cancel(shop, args={"text": "import-7"}) == (26, 0)


def test_cancel_that_is_bound_to_its_preview_counts_the_rows_that_have_arrived_since(shop):
    commit(shop, 30)
    report(shop)
    counted_at = shop.client.preview_bulk("cancel", queue="mail").counted_at
    shop.cluster.advance(seconds=1)
    shop.outbox.relay()
    report(shop)
    started = shop.client.start_bulk("cancel", queue="mail", counted_at=counted_at)
    done = shop.client.wait_for_bulk(started.bulk_id)
    assert (done.changed, [(x.reason, x.count) for x in done.left_alone]) == (
        4,
        [("in_outbox", 26)],
    )


def test_rows_that_cannot_match_are_not_counted(shop):
    commit(shop, 4, tenant="small")
    commit(shop, 20, tenant="flood")
    report(shop)
    job = shop.send.enqueue(1)
    assert cancel(shop, tenant="small") == (4, 0)
    assert cancel(shop, job=job.job_id) == (1, 0)
    for filters in ({"queue": "bills"}, {"task": "other"}, {"query": "tenant:Flood"}):
        assert cancel(shop, **filters) == (0, 0)
    assert shop.client.erase_jobs(tenant="small").warnings == []
    assert shop.client.erase_jobs(job.id).warnings == []
    assert cancel(shop, tenant="flood") == (0, 20)


def test_damaged_row_counts_for_every_tenant(shop):
    commit(shop, 5)
    with shop.connection:
        shop.connection.execute("UPDATE timeball_outbox SET body = x'07' WHERE id = 5")
    report(shop)
    assert cancel(shop, tenant="any") == (0, 1)


def test_rows_in_flight_are_no_backlog(shop):
    commit(shop, 3)
    report(shop)
    assert cancel(shop, queue="mail") == (3, 0)


@pytest.mark.parametrize("limit", [("_READ_S", 0), ("MAX_BATCH", 4)], ids=["read", "listed"])
def test_rows_that_are_not_yet_read_or_listed_count_for_every_tenant(shop, monkeypatch, limit):
    monkeypatch.setattr(backlog, *limit)
    for number in range(14):
        commit(shop, 1, tenant=number)
    report(shop)
    assert cancel(shop, queue="mail") == (4, 10)
    assert all(cancel(shop, tenant=number)[1] for number in range(4, 14))


def test_report_of_a_stopped_relay_stays_until_another_of_its_outbox_reports(shop):
    commit(shop, 10)
    report(shop)
    shop.cluster.advance(minutes=10)
    shop.outbox.relay()
    report(shop, "second", outbox="blog.db")
    assert cancel(shop, queue="mail") == (10, 6)
    report(shop, "third")
    assert cancel(shop, queue="mail") == (0, 0)


def test_rows_are_counted_once_after_another_relay_has_taken_over(shop, monkeypatch):
    # No relay runs here, so the wait would last until the second counts as stopped too.
    monkeypatch.setattr(OutboxReports, "wait_for_news", lambda *_, **__: asyncio.sleep(0))
    commit(shop, 10)
    report(shop)
    shop.cluster.advance(seconds=4)
    report(shop, "second")
    shop.cluster.advance(seconds=2)
    assert cancel(shop, queue="mail") == (8, 2)


def test_erase_names_a_tenants_rows_until_they_are_discarded(shop, tmp_path):
    commit(shop, 4, tenant="Ada1815", queue="unserved")
    for tenant in ("Ada1815", "Bob1900"):
        send = shop.send.with_options(tenant=tenant)
        with shop.connection:
            send.using(shop.connection).enqueue(1, tenant)
            send.using(shop.connection).send_or_start(f"of-{tenant}", "topic", args=(1, tenant))
            Workflow(send.step(1, tenant)).using(shop.connection).enqueue()
    report(shop)
    [warning] = shop.client.erase_jobs(tenant="Ada1815").warnings
    assert "3 pending in shop.db, 4 refused in shop.db" in warning

    command = ["outbox", "discard", "--database", str(tmp_path / "shop.db"), "--tenant", "Ada1815"]
    assert CliRunner().invoke(main, command).output == "7 rows discarded\n"
    rows = shop.connection.execute("SELECT * FROM timeball_outbox").fetchall()
    assert "Ada1815" not in repr(rows)
    report(shop)
    assert shop.client.erase_jobs(tenant="Ada1815").warnings == []
    assert [job.tenant for job in shop.client.jobs()] == ["Bob1900"] * 3


def test_other_tenants_pass_a_flood(shop):
    commit(shop, 40, tenant="flood")
    shop.commit(100, tenant="small")
    shop.commit(101)
    shop.commit(102, tenant="small")
    drain(report(shop))
    assert shop.numbers() == [0, 1, 2, 3, 4, 100, 101, 5, 102, *range(6, 40)]


@pytest.mark.parametrize("seed", range(4))
def test_rows_that_share_a_tenant_or_a_key_keep_their_order(shop, monkeypatch, seed):
    """Two relays work at once, of which one goes by age, and reports read only a few rows."""
    chance = random.Random(seed)
    relays = [shop.sender(), shop.sender()]
    waiting = Backlog(shop.table, "shop.db", "first")
    rows = []
    for _ in range(6):
        for _ in range(12):
            options = {"tenant": chance.choice(["flood"] * 5 + ["a", "b", None])}
            if name := chance.choice([None] * 6 + ["concurrency_key", "partition_key"]):
                options[name] = "shared"
            shop.commit(len(rows), **options)
            rows.append(options.items())
        monkeypatch.setattr(backlog, "_READ_S", chance.choice([0, 60, 60]))
        waiting.report(relays[0])
        chance.choice(relays).send()
    drain(relays[0])
    created = shop.numbers()
    assert created != sorted(created) == list(range(len(rows)))
    assert [(a, b) for a, b in combinations(created, 2) if a > b and rows[a] & rows[b]] == []


def test_no_row_passes_one_with_its_idempotency_key(shop):
    commit(shop, 12, tenant="flood")
    shop.commit(100, tenant="flood", idempotency_key="shared")
    shop.commit(101, tenant="small", idempotency_key="shared")
    drain(report(shop))
    assert shop.numbers() == [*range(12), 100]


def test_delete_of_a_schedule_does_not_pass_its_put(shop):
    commit(shop, 12, tenant="flood")
    change = ScheduleChange("mail.sync", "mail", [""], of_task=OfTask("send", "mail", "sync"))
    put = JobPut(queue="mail", schedule=Every(interval_ms=86_400_000), tenant="flood")
    rows = [schedule_row(replace(change, job=put)), schedule_row(change)]
    with shop.connection:
        shop.connection.execute(*next(table.inserts("sqlite", rows)))
    assert list(report(shop).order)[-2:] == [row.key for row in rows]


def test_row_that_finds_no_room_is_not_passed_in_its_line_and_holds_up_no_other_queue(shop):
    shop.client.update_queue("mail", max_pending=5)
    commit(shop, 12, tenant="flood")
    shop.commit(100, tenant="small", queue="bills")
    shop.commit(101, tenant="small", queue="bills")
    shop.commit(102, tenant="small", queue="bills")
    drain(report(shop))
    assert shop.numbers() == [0, 1, 2, 3, 4, 100, 101, 102]
