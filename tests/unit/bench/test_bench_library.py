"""With `--client library`, the bench still finds what was early, lost or accepted twice."""

import time
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from timeball.bench.cli import bench
from timeball.bench.load.accounting import Merged
from timeball.bench.load.generators import library
from timeball.bench.load.plan import Plan, write_payload
from timeball.bench.load.records import ACKNOWLEDGED
from timeball.client import Client, Report, Success


async def test_library_worker_accounting_detects_early_lost_and_double_accepted_jobs(monkeypatch):
    now_ms = time.time_ns() // 1_000_000
    calls = [  # number, due time, verdict
        (0, now_ms, "accepted"),
        (1, now_ms, "stale"),  # never accepted: lost
        (2, now_ms, "accepted"),
        (2, now_ms, "accepted"),  # accepted twice
        (3, now_ms + 3_600_000, "accepted"),  # early
        (4, now_ms, "duplicate"),  # accepted; only the first response was lost
    ]
    for token, (number, due_ms, _) in enumerate(calls):
        delivery = SimpleNamespace(job_id=str(number), token=token, attempt=1, due_ms=due_ms)
        context = SimpleNamespace(delivery=delivery)
        monkeypatch.setattr(library, "current_execution", lambda context=context: context)
        await library.stamp(write_payload(number))

    async def complete(_, items):
        return [Report(item.execution_id, calls[item.token][2], 200) for item in items]

    monkeypatch.setattr(Client, "complete", complete)
    async with library.LoggingClient(["http://127.0.0.1:1"]) as client:
        await client.complete([Success("id", token) for token in range(len(calls))])

    plan = Plan(
        urls=[], name="run", queue="bench", total=5, rate=0.0, mode="preloaded",
        jobs_per_post=5, workers=1, executions_per_claim=1,
    )  # fmt: skip
    submitter = SimpleNamespace(outcomes=bytes([ACKNOWLEDGED]) * 5)
    account = Merged(plan, now_ms, [client.log], [submitter]).account
    assert (account.early, account.lost, account.double_accepted, account.accepted) == (1, 1, 1, 4)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--client library --claim 5", "--claim requires --client raw"),
        ("--concurrency 5", "--concurrency requires --client library"),
    ],
)
def test_bench_option_of_the_other_client_kind_is_rejected(arguments, message):
    result = CliRunner().invoke(bench, ["fire-lag", *arguments.split()])
    assert result.exit_code == 2
    assert message in result.output
