"""Upgrades real nodes and programs from earlier releases, while jobs are submitted.

Run `make test-upgrade`, or this module with the names of some scenarios. It needs the git history.
"""

import asyncio
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import aiohttp

from compatibility.digests.processes import PREVIOUS, extract, python
from compatibility.upgrades.fleet import NEW, POLL_S, MixedCluster, Programs, Submitter
from timeball.client import Client
from timeball.client.runtime.directory_layout import SOCKET
from timeball.cluster.dev.local_cluster import LOOPBACK, free_ports, port_problem
from timeball.cluster.maintenance.upgrade import TOO_OLD
from timeball.cluster.server.exit_codes import EXIT_HALTED
from timeball.cluster.state.schema.feature_levels import SERVED_LEVEL, SUPPORTED_LEVEL

BEFORE_PREVIOUS = "0.23.0"
LIMIT_S = 1_800
"""For one scenario, on a busy machine."""


def release(name: str, directory: Path) -> Path:
    return extract(name, directory / name)


async def level_of(cluster: MixedCluster) -> int:
    return (await cluster.view(await cluster.leader())).feature_level


async def reaches_newest_level(cluster: MixedCluster) -> None:
    while await level_of(cluster) < SUPPORTED_LEVEL:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


# --- from the previous release, one node at a time ---------------------------------------------


@asynccontextmanager
async def under_load(programs: Programs, old: Path) -> AsyncIterator[list[Submitter]]:
    """Run workers and submitters of both releases. Check that no job is lost, or schedule changed.

    The old programs come first, and last. So they meet the nodes of both releases, as the new do.
    """
    async with programs.worker(old), programs.submitter(old) as of_old:
        await programs.run(old, "operate")
        schedules = await programs.run(old, "schedules")
        submitters = [of_old]
        yield submitters
    for code in (NEW, old):
        async with programs.worker(code):
            assert await programs.run(code, "schedules") == schedules
    async with programs.worker(NEW), programs.worker(old):
        for submitter, reader in zip(submitters, (NEW, old), strict=True):
            codes = await programs.collect(reader, submitter)
            by_old = codes.count(old.name)
            assert 0 < by_old < len(codes), "workers of both releases have run its jobs"
            print(f"  all {len(codes)} jobs of a submitter have succeeded, {by_old} on {old.name}")


async def go_on(submitters: list[Submitter]) -> None:
    await asyncio.gather(*(each.goes_on() for each in submitters))


async def roll(cluster: MixedCluster, old: Path, directory: Path) -> None:
    """Upgrade a running cluster of the previous release. The first node also goes back once."""
    programs = Programs(directory, cluster.environment)
    async with (
        under_load(programs, old) as submitters,
        programs.worker(NEW),
        programs.submitter(NEW) as of_new,
    ):
        submitters.append(of_new)
        first, *others = cluster.names
        for name, code in [(first, NEW), (first, old), *((each, NEW) for each in cluster.names)]:
            assert await level_of(cluster) == SERVED_LEVEL
            await cluster.replace(name, code)
            await cluster.wait_ready()
            if name != others[-1]:  # so that each release leads the other
                await cluster.make_leader(name)
            await go_on(submitters)
        await reaches_newest_level(cluster)
        await go_on(submitters)
        await cluster.caught_up()
    print(f"  the level has risen from {SERVED_LEVEL} to {SUPPORTED_LEVEL}")


async def roll_keyless(directory: Path) -> None:
    cluster = MixedCluster.in_directory(directory)
    cluster.code = old = release(PREVIOUS, directory)
    async with cluster:
        await roll(cluster, old, directory)


async def roll_of_init(directory: Path) -> None:
    """With TLS and API keys, in the files that the previous release has written."""
    old = release(PREVIOUS, directory)
    while True:
        (port,) = free_ports(1)
        if not any(port_problem(LOOPBACK, port + step) for step in (1, 2, 100, 101, 102)):
            break
    arguments = ["init", directory / "cluster", "--local", "--base-port", str(port)]
    await asyncio.to_thread(
        subprocess.run,
        [*python(old), "-m", "timeball.client.cli", *arguments],
        check=True,
        capture_output=True,
    )
    cluster = MixedCluster(directory / "cluster/timeball.toml")
    cluster.code = old
    async with cluster:
        await roll(cluster, old, directory)


async def roll_directory(directory: Path) -> None:
    """The first new program replaces the node, while the old programs go on."""
    old = release(PREVIOUS, directory)
    url = f"dir:{directory / 'jobs'}"
    programs = Programs(directory, {"TIMEBALL_URLS": url})
    async with (
        AsyncExitStack() as stack,
        under_load(programs, old) as submitters,
        programs.worker(NEW),
        programs.submitter(NEW) as of_new,
    ):
        submitters.append(of_new)
        await go_on(submitters)
        await has_upgraded_directory(directory / "jobs")
        # This keeps the node running to the end, because an old program can no longer start one.
        await (await stack.enter_async_context(Client(url))).cluster()
        await go_on(submitters)


async def has_upgraded_directory(path: Path) -> None:
    async with Client(f"dir:{path}") as client:
        assert (await client.cluster()).feature_level == SUPPORTED_LEVEL
    assert (path / "backups/before-upgrade.backup").stat().st_size


# --- from older releases -----------------------------------------------------------------------


async def leave_data(programs: Programs, old: Path) -> tuple[list[Submitter], object]:
    """Leave finished, suspended and waiting jobs. Return their submitters, and the schedules."""
    async with programs.worker(old):
        await programs.run(old, "operate")
        async with programs.submitter(old) as of_begun:
            await of_begun.goes_on(40)
    async with programs.submitter(old) as of_waiting:
        schedules = await programs.run(old, "schedules")
    return [of_begun, of_waiting], schedules


async def opens_whole(programs: Programs, submitters: list[Submitter], schedules: object) -> None:
    assert await programs.run(NEW, "schedules") == schedules
    async with programs.worker(NEW):
        assert await programs.run(NEW, "schedules") == schedules
        counts = [len(await programs.collect(NEW, each)) for each in submitters]
    print(f"  the schedules are unchanged, and all {sum(counts)} jobs have succeeded")


async def stopped_cluster_of_0_16(directory: Path) -> None:
    cluster = MixedCluster.in_directory(directory)
    cluster.code = old = release("0.16.0", directory)
    programs = Programs(directory, cluster.environment)
    async with cluster:
        left = await leave_data(programs, old)
    cluster.code = NEW
    async with cluster:
        await reaches_newest_level(cluster)
        await opens_whole(programs, *left)


async def directory_of_0_21(directory: Path) -> None:
    """The first start cannot write its backup, and leaves the data to the old release."""
    old = release("0.21.0", directory)
    programs = Programs(directory, {"TIMEBALL_URLS": f"dir:{directory / 'jobs'}"})
    submitters, schedules = await leave_data(programs, old)
    await has_no_node(directory / "jobs")
    (obstacle := directory / "jobs/backups").touch()
    try:
        await programs.run(NEW, "schedules")
    except AssertionError as error:
        assert "the data is unchanged" in str(error), error  # noqa: PT017
    else:
        raise AssertionError("the node has started without a backup")
    assert await programs.run(old, "schedules") == schedules
    await has_no_node(directory / "jobs")
    obstacle.unlink()
    await opens_whole(programs, submitters, schedules)
    await has_upgraded_directory(directory / "jobs")


async def has_no_node(path: Path) -> None:
    """A directory's node ends a few seconds after its last program."""
    while (path / SOCKET).exists():  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


async def refused_roll(directory: Path) -> None:
    """A rolling upgrade that skips a release stops at its first node, which can go back."""
    cluster = MixedCluster.in_directory(directory)
    cluster.code = old = release(BEFORE_PREVIOUS, directory)
    programs = Programs(directory, cluster.environment)
    async with cluster, programs.worker(old):
        async with programs.submitter(old) as submitter:
            level = await level_of(cluster)
            await cluster.replace("a", NEW)
            await is_not_ready(cluster, "a")
            await submitter.goes_on()
            # As the leader, it would keep the others from serving.
            await cluster.make_leader("a")
            assert await cluster.wait("a") == EXIT_HALTED
            assert cluster.log_end("a").endswith(TOO_OLD)
            await submitter.goes_on()
            await cluster.replace("a", old)
            await cluster.wait_ready()
            await cluster.make_leader("a")
            await submitter.goes_on()
            assert await level_of(cluster) == level < SERVED_LEVEL
        codes = await programs.collect(old, submitter)
    print(f"  the node has gone back, and all {len(codes)} jobs have succeeded")


async def is_not_ready(cluster: MixedCluster, name: str) -> None:
    """Wait until a node's readiness probe gives the advice. It must never be ready."""
    async with cluster.session() as session:
        while True:
            assert cluster.running(name), cluster.log_end(name)
            with suppress(aiohttp.ClientConnectionError):
                async with session.get(f"{cluster.url(name)}/readyz") as response:
                    assert response.status == 503
                    if (await response.json())["detail"] == TOO_OLD:
                        return
            await asyncio.sleep(POLL_S)


SCENARIOS = {
    each.__name__: each
    for each in (
        roll_keyless,
        roll_of_init,
        roll_directory,
        stopped_cluster_of_0_16,
        directory_of_0_21,
        refused_roll,
    )
}


async def run(name: str, directory: Path) -> None:
    async with asyncio.timeout(LIMIT_S):
        await SCENARIOS[name](directory)
        await has_no_node(directory / "jobs")


if __name__ == "__main__":
    for each in sys.argv[1:] or SCENARIOS:
        print(each, flush=True)
        temporary = Path(tempfile.mkdtemp(prefix="timeball-upgrade-"))
        try:
            asyncio.run(run(each, temporary))
        except BaseException:
            print(f"the logs are in {temporary}")
            raise
        shutil.rmtree(temporary)
