"""Dates and times as arguments and results while freezegun has replaced their classes."""

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime

import pytest
from freezegun import freeze_time

from timeball.client import At, task
from timeball.client.testing import ImmediateCluster

IMPORTED_WHILE_FROZEN = """
import freezegun
freezegun.freeze_time("2030-01-02 03:04").start()
from datetime import UTC, date, datetime
from timeball.client import task
from timeball.client.testing import ImmediateCluster

@task
def echo(at: datetime, day: date | None, untyped) -> list[datetime | int]:
    return [at, day.day, untyped]

with ImmediateCluster([echo]):
    now = datetime.now(UTC)
    assert echo.enqueue(now, date.today(), now).result() == [now, 2, now]
"""


@dataclass
class Visit:
    day: date
    at: datetime


@task
def typed(at: datetime, day: date, visit: Visit) -> tuple[datetime, date, Visit]:
    return at, day, visit


@task
def untyped(value):
    return [value, date.today()]


@pytest.fixture
def cluster():
    with ImmediateCluster([typed, untyped]) as cluster:
        yield cluster


@freeze_time("2030-01-02 03:04")
def test_frozen_times_arrive_equal(cluster):
    now, today = datetime.now(UTC), date.today()
    sent = (now, today, Visit(today, datetime.now()))
    assert typed.enqueue(*sent).result() == sent
    assert untyped.enqueue({"at": now}).result() == [{"at": now}, today]


@freeze_time("2030-01-02 03:04")
def test_frozen_times_can_be_a_payload_and_a_schedule(cluster):
    client = cluster.client()
    job = client.create(payload=[date.today()], schedule=At(datetime.now(UTC)))
    assert client.job(job.job_id).payload == ["2030-01-02"]


@pytest.mark.slow
def test_timeball_and_its_tasks_can_be_imported_while_time_is_frozen():
    subprocess.run([sys.executable, "-c", IMPORTED_WHILE_FROZEN], check=True, timeout=100)
