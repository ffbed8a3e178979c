"""The event stream of a real cluster: complete and in order, whichever node is killed."""

import asyncio
from contextlib import aclosing
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.api_keys import READER, TESTER
from support.real_clusters import RealCluster
from timeball.client import Client, Event, EventsGone, Success
from timeball.client.cli import main

JOBS = 300


async def lives(client: Client) -> None:
    """Jobs that are created, leased and completed, a few at a time."""
    for number in range(JOBS // 10):
        for _ in range(10):
            await client.create(queue="watched", payload=number)
        left = 10
        while left:
            claimed = await client.claim(
                worker="w", queue="watched", max_executions=10, wait_ms=2_000, lease_ms=60_000
            )
            await client.complete([Success(d.execution_id, d.token) for d in claimed.executions])
            left -= len(claimed.executions)


def places(events: list[Event]) -> list[tuple[int, ...]]:
    return [tuple(map(int, event.id.split("-"))) for event in events]


async def test_event_stream_has_no_gap_or_duplicate_when_a_node_is_killed(tmp_path: Path) -> None:
    cluster = RealCluster.in_directory(tmp_path)
    async with cluster, TESTER.client(cluster.urls) as client:
        leader = await cluster.leader()
        follower = next(name for name in cluster.names if name != leader)
        # The stream starts at the follower, and must resume on the other node.
        urls = [cluster.url(follower)] + [u for u in cluster.urls if u != cluster.url(follower)]
        async with READER.client(urls) as reader:
            living = asyncio.create_task(lives(client))
            seen: list[Event] = []
            async with (
                asyncio.timeout(60),
                aclosing(reader.events(after="oldest", queue="watched")) as events,
            ):
                async for event in events:
                    seen.append(event)
                    if len(seen) == JOBS:
                        await cluster.kill(follower)
                    if sum(e.type == "execution.succeeded" for e in seen) == JOBS:
                        break
            await living
        assert places(seen) == sorted(set(places(seen)))
        by_execution: dict[str | None, list[str]] = {}
        for event in seen:
            by_execution.setdefault(event.execution_id, []).append(event.type)
        assert len(by_execution) == JOBS
        life = ["execution.created", "execution.leased", "execution.succeeded"]
        assert all(types == life for types in by_execution.values())

        # All nodes return the same events and ids; the restarted one only the later ones.
        last = seen[-1].id
        await cluster.start_node(follower)
        await client.create(queue="watched")
        async with TESTER.client(cluster.url(await cluster.leader())) as one:
            replayed = [e async for e in one.events(after="oldest", queue="watched", follow=False)]
        assert replayed[: len(seen)] == seen
        async with (
            asyncio.timeout(30),
            TESTER.client(cluster.url(follower)) as other,
            aclosing(other.events(after=last, queue="watched")) as events,
        ):
            assert (await anext(events)).id == replayed[-1].id


async def test_event_stream_reports_trimmed_events_as_gone_and_enforces_its_limits(
    tmp_path: Path,
) -> None:
    process = {"event_history": 5, "event_streams": 1}
    cluster = RealCluster.in_directory(tmp_path, process=process)
    async with cluster, TESTER.client(cluster.urls) as client:
        await cluster.leader()
        for _ in range(10):
            await client.create()
        await cluster.caught_up()  # a lagging node would still retain the requested events
        with pytest.raises(EventsGone):
            await anext(client.events(after=1))
        kept = client.events(after="oldest", follow=False)
        assert 1 <= len([event async for event in kept]) <= 10
        leader = cluster.url(await cluster.leader())

        def follow() -> list[str]:
            with TESTER.sync_client(leader) as sync:
                return [e.type for e in sync.events(after="oldest", follow=False)]

        assert (await asyncio.to_thread(follow))[-1] == "execution.created"
        printed = await asyncio.to_thread(
            CliRunner().invoke,
            main,
            ["events", "--type", "execution.created"],
            env=READER.variables(leader),
        )
        assert printed.exit_code == 0, printed.output
        assert 1 <= len(printed.stdout.splitlines()) <= 5
        assert "execution.created  → scheduled" in printed.stdout
