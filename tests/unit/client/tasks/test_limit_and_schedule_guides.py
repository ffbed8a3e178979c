"""The samples of the guides to limits and schedules that no script on their page calls."""

import sqlite3
import sys
from collections import Counter
from contextlib import closing
from datetime import datetime, timedelta
from itertools import pairwise
from types import ModuleType

import pytest

from support import samples
from support.building import ROOT
from timeball.client import At, Worker
from timeball.testing import SyncVirtualCluster


@pytest.fixture
def load(monkeypatch):
    """Import files of a guide in order, and return their modules."""

    def load(guide, *names):
        files = samples.files_of(ROOT / f"docs/guides/{guide}.md")
        for name in names:
            monkeypatch.setitem(sys.modules, name, ModuleType(name))
            exec(files[f"{name}.py"], vars(sys.modules[name]))
        return [sys.modules[name] for name in names]

    return load


def test_schedules_of_the_guide_fire(load, capsys):
    [tasks] = load("schedules", "tasks")
    with (
        SyncVirtualCluster(start="2026-03-02T01:00Z") as cluster,
        cluster.working(lambda x: Worker(x, tasks=tasks.app, lease_ms=120_000, wait_ms=60_000)),
    ):
        cluster.advance(hours=7)
    lines = capsys.readouterr().out.splitlines()
    hours = [f"2026-03-02 {hour:02}:00:00+00:00" for hour in range(1, 9)]
    orders = [f"orders from {since} until {until}" for since, until in pairwise(hours)]
    assert [line for line in lines if line in orders] == orders
    assert [line for line in lines if line not in orders] == ["report for Monday", "digest for eu"]


def test_backfill_of_the_pipeline_loads_each_day_of_march(load, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    [tasks] = load("pipelines", "tasks")
    with SyncVirtualCluster(tasks=tasks.app, start="2025-04-01T12:00Z") as cluster:
        load("pipelines", "backfill")
        cluster.advance(minutes=1)
    with closing(sqlite3.connect("warehouse.db")) as db:
        rows = db.execute("SELECT * FROM revenue JOIN rates USING (day) ORDER BY day").fetchall()
    assert rows == [(f"2025-03-{day:02}", 100.0 * day, 1.1) for day in range(1, 31)]


def test_an_upgraded_customer_has_a_new_rate_and_the_same_concurrency(load):
    tasks, plans = load("limits", "tasks", "plans")
    with SyncVirtualCluster(tasks=tasks.app) as cluster:
        cluster.advance()  # the worker declares the limit
        plans.upgrade("acme")
        acme = cluster.client().limit("account", key="acme")
    assert (acme.rate_limit.executions, acme.max_concurrency) == (1_000, 5)


def test_no_job_dies_of_the_recipe_for_a_429(load):
    httpx = pytest.importorskip("httpx")
    tasks, fetching = load("limits", "tasks", "fetching")
    requests = Counter()

    def partner(_request):
        requests[second := cluster.now_ms // 1_000] += 1
        return httpx.Response(429 if requests[second] > 4 else 200, headers={"Retry-After": "1"})

    fetching.http = httpx.AsyncClient(transport=httpx.MockTransport(partner))
    with (
        SyncVirtualCluster() as cluster,
        cluster.working(lambda x: Worker(x, tasks=tasks.app, concurrency=40)),
    ):
        cluster.client().set_limit("partner", max_concurrency=40, rate_limit=None)
        jobs = fetching.fetch.enqueue_many([("http://127.0.0.1/stock",)] * 40)
        cluster.run_until_idle()
        assert {job.state() for job in jobs} == {"succeeded"}
    assert requests.total() > 40


def times_of_the_poll(feeds, **length):
    with SyncVirtualCluster(tasks=feeds.app, start="2100-01-01T00:00Z") as cluster:
        feeds.poll.put_schedule("news", At(cluster.now + timedelta(minutes=1)), "news", 0)
        cluster.advance(**length)
        assert feeds.poll.delete_schedule("news")
        cluster.advance(**length)
        runs = cluster.client().executions(state="succeeded")
        return sorted(datetime.fromisoformat(run.nominal_at) for run in runs)


def test_poll_of_the_guide_passes_its_cursor_at_random_intervals(load):
    [feeds] = load("user-schedules", "feeds")
    times = times_of_the_poll(feeds, hours=5)
    gaps = {(later - earlier) / timedelta(minutes=1) for earlier, later in pairwise(times)}
    assert feeds.pages == list(range(len(times)))
    assert len(gaps) > 15
    assert 5 <= min(gaps) <= max(gaps) <= 15.001


def second_working_day(now):
    """Return 09:00 on the second working day of the next month."""
    first = (now.replace(day=1, hour=9, minute=0, second=0) + timedelta(days=31)).replace(day=1)
    days = [first + timedelta(days=number) for number in range(4)]
    return [day for day in days if day.weekday() < 5][1]


def test_poll_of_the_guide_runs_on_each_second_working_day(load):
    [feeds] = load("user-schedules", "feeds")
    feeds.soon = second_working_day
    times = times_of_the_poll(feeds, days=364)
    assert feeds.pages == list(range(12))
    assert times[1:] == [second_working_day(time) for time in times[:-1]]
