"""A loop over the handles of a batch reads many results in each request."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta
from random import Random

import pytest

from cost.results_load import client_of, echo, run_all
from support.archive.nodes import ArchiveNodes
from support.raft_harness import virtual
from timeball import NotFound, TaskFailed
from timeball.client import Client, Unavailable
from timeball.client.api import read_ahead
from timeball.client.messages import Failure, Hold


@asynccontextmanager
async def batch(directory, count):
    """Memory keeps only the last five finished jobs, so the others come from the archive."""
    requests = []
    async with ArchiveNodes(directory) as nodes:
        node = await nodes.serving()
        async with client_of(node, requests) as client:
            jobs = await echo.submit_many(client, [(number,) for number in range(count)])
            yield node, client, jobs, requests


async def results_of(jobs):
    return [await job.result() for job in jobs]


@virtual
async def test_loop_takes_few_requests_also_for_archived_jobs(tmp_path):
    async with batch(tmp_path, 600) as (node, client, jobs, requests):
        await run_all(client)
        await asyncio.sleep(3)
        assert node.group.state.job(int(jobs[300].job_id)) is None
        requests.clear()
        assert await results_of(jobs) == list(range(600))
        assert len(requests) <= 12


@virtual
async def test_any_order_gets_the_right_results_in_at_most_one_request_each(tmp_path):
    async with batch(tmp_path, 60) as (_, client, jobs, requests):
        await run_all(client)
        order = Random(1).choices(range(60), k=120)
        requests.clear()
        assert await results_of(jobs[each] for each in order) == order
        assert len(requests) <= len(order)
        assert await asyncio.gather(*(job.result() for job in jobs)) == list(range(60))


@virtual
async def test_job_that_was_dead_or_unfinished_at_a_check_is_read_again(tmp_path, monkeypatch):
    monkeypatch.setattr(read_ahead, "FRESH_MS", 10**9)
    async with batch(tmp_path, 10) as (node, _client, jobs, _), client_of(node) as other:
        claimed = await other.claim(worker="w", max_executions=10)
        held = [Hold(each.execution_id, each.token) for each in claimed.executions]
        await other.fail([Failure(held[2].execution_id, held[2].token, non_retryable=True)])
        await other.release(held[:2] + held[4:])
        await run_all(other)
        with pytest.raises(TaskFailed):
            await results_of(jobs)
        with pytest.raises(TimeoutError):
            await jobs[3].result(wait=timedelta(0))

        assert await results_of(jobs[:2]) == [0, 1]  # the second has checked the dead one too
        await other.retry_execution(jobs[2].id)
        await other.release(held[3:4])
        await run_all(other)
        assert await results_of(jobs[2:]) == list(range(2, 10))


@pytest.mark.parametrize("by_another_client", [False, True])
@virtual
async def test_erased_result_is_not_returned(tmp_path, monkeypatch, by_another_client):
    async with batch(tmp_path, 20) as (node, client, jobs, _), client_of(node) as other:
        await run_all(client)
        await results_of(jobs[:4])  # the last of these has read the next four
        if by_another_client:
            await other.erase_jobs(jobs[4].id)
            await asyncio.sleep((read_ahead.FRESH_MS + 1) / 1_000)
        else:
            monkeypatch.setattr(read_ahead, "FRESH_MS", 10**9)
            await client.erase_jobs(jobs[4].id)
        with pytest.raises(NotFound):
            await jobs[4].result()
        assert await results_of(jobs[5:]) == list(range(5, 20))


@virtual
async def test_checks_that_fail_become_rare_and_cost_no_result(tmp_path, monkeypatch):
    checks = []

    async def refuse(*arguments):
        checks.append(arguments)
        raise Unavailable("a proxy lacks the route")

    async with batch(tmp_path, 100) as (_, client, jobs, _requests):
        await run_all(client)
        monkeypatch.setattr(Client, "_check_waits", refuse)
        assert await results_of(jobs) == list(range(100))
        assert 0 < len(checks) < 20
