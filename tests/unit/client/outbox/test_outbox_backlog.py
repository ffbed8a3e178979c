"""A cancel or an erase says how many rows of an outbox it could not reach."""

import pytest
from click.testing import CliRunner

from timeball.client import Workflow
from timeball.client.cli import main
from timeball.client.outbox import backlog, table
from timeball.client.outbox.backlog import Backlog


@pytest.fixture(autouse=True)
def _small_rounds(monkeypatch):
    monkeypatch.setattr(table, "BATCH", 4)


def commit(shop, count, **options):
    with shop.connection:
        send = shop.send.with_options(**options).using(shop.connection)
        send.enqueue_many([(number, "import-7") for number in range(count)])


def report(shop, relay="first", outbox="shop.db"):
    """Do what a relay does every second, which sends one round."""
    sender = shop.sender()
    sender.refresh()
    Backlog(shop.table, outbox, relay).report(sender)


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


def test_rows_that_are_not_yet_read_or_listed_count_for_every_tenant(shop, monkeypatch):
    monkeypatch.setattr(backlog, "_MAX_READ", 6)
    monkeypatch.setattr(backlog, "MAX_BATCH", 4)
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
