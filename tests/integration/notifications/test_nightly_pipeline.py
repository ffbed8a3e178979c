"""The guide to pipelines on three nodes and PostgreSQL, through a failover and two deploys.

The programs and commands are the guide's. Only their times and the function `store` are replaced.
"""

import asyncio
import re
import shlex
import sys
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import psycopg
import pytest

from support import samples
from support.api_keys import APP, READER, WORKER, key_for
from support.building import ROOT
from support.real_clusters import RealCluster
from timeball.client.fencing import postgres

GUIDE = ROOT / "docs/guides/pipelines.md"
PATIENCE_S = 180

WAREHOUSE = """
import time

import psycopg

from timeball import NonRetryable, current_execution


def store(stage, value):
    run = current_execution()
    day = run.scheduled_at_local.date()
    if (stage, str(day)) in {broken!r}:
        raise NonRetryable("unknown currency")
    run.sync.transaction("store", lambda: psycopg.connect({database!r}), add, stage, day, value)


def add(db, stage, day, value):
    db.execute("SET application_name = 'adding " + stage + "'")
    while stage == "revenue" and db.execute("SELECT FROM held WHERE day = %s", [day]).rowcount:
        time.sleep(0.1)
    time.sleep(0.1)
    row = [stage, day, value, {release}]
    db.execute("INSERT INTO facts VALUES (%s, %s, %s, %s, now(), clock_timestamp())", row)
"""
"""It only adds rows, so a day that ran twice shows. A day in `held` waits in its transaction."""

TABLES = """
CREATE TABLE facts (
    stage text, day date, value float, release int, began timestamptz, ended timestamptz
);
CREATE TABLE held (day date);
"""
MOST_AT_ONCE = """
SELECT max((
    SELECT count(*) FROM facts other
    WHERE other.stage = one.stage AND other.day < %s
    AND one.began BETWEEN other.began AND other.ended
)) FROM facts one GROUP BY stage ORDER BY stage
"""


def next_deadline():
    """Return a whole minute, about two minutes from now, away from midnight and clock changes."""
    deadline = (datetime.now(UTC) + timedelta(seconds=140)).replace(second=0, microsecond=0)
    times = [deadline.astimezone(ZoneInfo(zone)) for zone in ("Europe/Berlin", "America/New_York")]
    return next(time for time in times if 3 <= time.hour < 23)


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not await condition():  # noqa: ASYNC110 — other processes
            await asyncio.sleep(0.1)


class Pipeline(AsyncExitStack):
    """Runs the guide's programs, for 30 days of the past and a present run before `deadline`."""

    def __init__(self, directory, urls, database):
        super().__init__()
        self.directory = directory
        self.urls = urls
        self.database = database
        self.deadline = next_deadline()
        self.today = self.deadline.date()
        self.days = [self.today - timedelta(days=30 - number) for number in range(30)]

    def adapted(self, text):
        def cron(seconds_before):
            return f"{self.deadline - timedelta(seconds=seconds_before):%S %M %H} * * *"

        for old, new in {
            "Europe/Berlin": self.deadline.tzinfo.key,
            "0 2 * * *": cron(15),
            "0 1 * * *": cron(12),  # later than `nightly`, which has to wait for it
            "06:00": f"{self.deadline:%H:%M}",
            "date(2025, 3, 1)": f"date.fromisoformat('{self.days[0]}')",
            "date(2025, 3, 30)": f"date.fromisoformat('{self.days[-1]}')",
            "2025-03-14": str(self.days[13]),
        }.items():
            text = text.replace(old, new)
        return text

    async def start(self, key, *arguments, **variables):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, *arguments),
            cwd=self.directory,
            # The Makefile sets PYTHONSAFEPATH, under which a script cannot import `tasks`.
            env=key.environment(self.urls)
            | variables
            | {"PYTHONSAFEPATH": "", "PYTHONDONTWRITEBYTECODE": "1"},
        )
        self.push_async_callback(process.wait)
        self.callback(lambda: process.returncode is None and process.kill())
        return process

    async def run(self, key, *arguments):
        assert await (await self.start(key, *arguments)).wait() == 0

    async def follow(self, words):
        """Run the guide's commands that have these words."""
        lines = re.findall(rf"(?m)^timeball (.*{words}.*)", GUIDE.read_text("utf-8"))
        assert lines
        for line in lines:
            arguments = shlex.split(self.adapted(line), comments=True)
            await self.run(key_for(line), "-m", "timeball", *arguments)

    async def deploy(self, release, broken):
        """Start a worker with new code, and return it once it is ready."""
        files = {name: self.adapted(text) for name, text in samples.files_of(GUIDE).items()}
        files["tasks.py"] += "\nfrom warehouse import store\n"
        files["warehouse.py"] = WAREHOUSE.format(
            release=release, broken=broken, database=self.database
        )
        samples.save(files, self.directory)
        name = f"release-{release}"
        worker = await self.start(WORKER, "-m", "timeball", "worker", "tasks", "--name", name)
        async with READER.client(self.urls, timeout_ms=60_000) as client:

            async def is_ready():
                return [one async for one in client.workers(name=name)]

            await until(is_ready)
        return worker


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_each_day_is_loaded_once_and_the_failed_day_alerts_at_its_hour(
    tmp_path, database, webhook
):
    with psycopg.connect(database) as connection:
        postgres.create_tables(connection)
        connection.execute(TABLES)
    async with (
        RealCluster.in_directory(tmp_path / "nodes") as cluster,
        READER.client(cluster.urls, timeout_ms=60_000) as client,
        await psycopg.AsyncConnection.connect(database, autocommit=True) as db,
        Pipeline(tmp_path, cluster.urls, database) as pipeline,
    ):
        days, today = pipeline.days, pipeline.today

        async def rows(sql, *values):
            return await (await db.execute(sql, values)).fetchall()

        async def loaded(count):
            async def has_rows():
                return len(await rows("SELECT FROM facts WHERE stage = 'revenue'")) >= count

            await until(has_rows)

        async def advance(day_count):
            """Let the backfill finish this many days, and wait until it is busy with three more."""

            async def is_busy():
                sql = "SELECT FROM pg_stat_activity WHERE application_name = 'adding revenue'"
                return len(await rows(sql)) >= 3

            await db.execute("DELETE FROM held WHERE day < %s", [days[day_count]])
            await loaded(day_count - 1)  # one day has no rates
            await until(is_busy)

        async def dead():
            return [one async for one in client.executions(state="dead")]

        async def notified(count):
            async def has_texts():
                return len(webhook.texts) >= count

            await until(has_texts)

        await db.execute("INSERT INTO held SELECT unnest(%s::date[])", [days])
        broken = [("rates", str(days[4])), ("revenue", str(today))]
        first = await pipeline.deploy(1, broken)
        await pipeline.run(APP, "backfill.py")
        assert await rows("SELECT FROM facts WHERE day = %s", today) == [], "the start was too slow"
        await pipeline.follow("notify put")
        notifier = ("-m", "timeball", "notify", "worker")
        await pipeline.start(WORKER, *notifier, TIMEBALL_SLACK_URL=webhook.url)

        await advance(8)
        await cluster.kill(leader := await cluster.leader())
        await advance(15)
        await cluster.restart(leader, timeout_s=PATIENCE_S)

        second = await pipeline.deploy(2, broken)
        first.terminate()
        await advance(22)
        assert await first.wait() == 0

        # The present run waits for its rates and fails in its child, beside three held days.
        async def present_run_has_died():
            return len(await dead()) == 4  # also the old day of each schedule

        await until(present_run_has_died)
        assert len(await rows("SELECT FROM facts WHERE stage = 'revenue'")) == 21
        await db.execute("DELETE FROM held")
        await notified(1)
        assert datetime.now(UTC) >= pipeline.deadline
        await loaded(29)
        await pipeline.follow("job explain")
        await pipeline.run(APP, "backfill.py")  # a repeat adds nothing
        [(most_rates,), (most_revenue,)] = await rows(MOST_AT_ONCE, today)
        assert most_rates <= most_revenue == 3
        # The days that have succeeded since do not hide the present run's failure.
        nightly = await client.job_by_name("default.tasks.nightly", consistency="strong")
        assert (await client.explain_job(nightly.job_id)).health.status == "failing"

        await pipeline.deploy(3, broken=[])
        second.terminate()
        assert await second.wait() == 0
        assert len(webhook.texts) == 1
        await pipeline.follow("job retry")
        await loaded(31)
        await notified(2)
        await db.execute("DELETE FROM facts WHERE stage = 'revenue' AND day = %s", [days[13]])
        await pipeline.follow("--again")
        await loaded(31)

        assert await dead() == []
        assert await rows("SELECT stage, day, value FROM facts ORDER BY stage, day") == [
            *(("rates", day, 1.1) for day in (*days, today)),
            *(("revenue", day, 100.0 * day.day) for day in (*days, today)),
        ]
        releases = dict(await rows("SELECT day, release FROM facts WHERE stage = 'revenue'"))
        assert [releases[day] for day in (days[0], days[-1])] == [1, 2]
        assert [day for day in sorted(releases) if releases[day] == 3] == [days[4], days[13], today]
    firing, cleared = webhook.texts
    assert "default.tasks.nightly" in firing
    assert f"{pipeline.deadline:%H:%M}" in firing
    assert "cleared" in cleared.lower()
