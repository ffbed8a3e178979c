"""A draining version's leftovers are counted even if that takes longer than a request may."""

import asyncio
from datetime import timedelta

from timeball.client import App, Worker
from timeball.client.testing import VirtualCluster
from timeball.cluster.services import leftovers


def version(name, task):
    async def send() -> None: ...

    return App("shop", version=name).task(name=task)(send)


async def test_requests_that_time_out_share_one_scan_for_leftovers(monkeypatch):
    scans, scan = [], leftovers._scan

    async def slow_scan(*args):
        scans.append(args)
        await asyncio.sleep(12)  # as for millions of jobs; a request is repeated after 5 s
        return await scan(*args)

    old, new = version("1", "send"), version("2", "other")
    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=old.app), Worker(client, tasks=new.app):
            await old.with_options(delay=timedelta(hours=1)).aenqueue_many([()] * 60)
            await cluster.advance(seconds=1)
            await client.drain_version("shop@1")
            monkeypatch.setattr(leftovers, "_REUSED_FROM", 1)
            monkeypatch.setattr(leftovers, "_scan", slow_scan)
            lists = await asyncio.gather(client.versions(), client.versions())
    assert [[x.runs for x in each] for each in lists] == [[60, 0]] * 2
    assert len(scans) == 1
