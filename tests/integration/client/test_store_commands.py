"""The default store of a development cluster, with API keys, and `timeball store`."""

import json

import pytest

from support.api_keys import ADMIN, WORKER, key_for
from support.real_clusters import RealCluster
from timeball.bench.harness.runner import run_timeball
from timeball.client import Client, Cron, Unavailable, Worker, task
from timeball.client.messages import NewStep, StoredPrefixes, UnusedValues
from timeball.client.transport.encoding import encode
from timeball.client.transport.flow import HttpCall
from timeball.cluster.config import DEVELOPMENT_STORE

pytestmark = pytest.mark.slow

PREFIXES = encode(StoredPrefixes(["0" * 16]))
FIND_UNUSED = HttpCall("POST", "/v1/store/unused", UnusedValues, PREFIXES, writes=False, once=True)


@task(sensitive=["secret"])
def shout(text: str, secret: str) -> str:
    return text.upper()


async def test_the_command_line_shows_and_fetches_values_in_the_default_store(tmp_path):
    (tmp_path / DEVELOPMENT_STORE).mkdir()
    async with (
        RealCluster.in_directory(tmp_path, names=["a"]) as cluster,
        ADMIN.client(cluster.urls) as admin,
    ):
        keys = {
            role: (await admin.create_api_key(role, role, queues="default")).key
            for role in ("submit", "work")
        }
        async with (
            Client(cluster.urls, ca_file=cluster.ca_file, api_key=keys["submit"]) as submitter,
            Client(cluster.urls, ca_file=cluster.ca_file, api_key=keys["work"]) as client,
            Worker(client, tasks=[shout]),
        ):
            job = await shout.submit(submitter, "a" * 2_000_000, "s" * 1_100_000)
            await admin.wait(job.id)
            assert (await client.clean_store()).kept == 3
            assert (await client._call(FIND_UNUSED)).prefixes == ["0" * 16]

        async def run(*words):
            return await run_timeball(*words, env=key_for(words).environment(cluster.urls))

        assert '"text":"<stored, 1.9 MiB>"' in await run("execution", "get", job.id)
        assert await run("store", "get", job.id) == "A" * 2_000_000
        assert await run("store", "get", job.id, "--argument", "secret") == "***"
        assert json.loads(await run("store", "clean", "--json"))["kept"] == 3

        file, text = tmp_path / "schedules.toml", "p" * 1_100_000
        await admin.put_job("raw", schedule=Cron("0 3 * * *"), payload=text)
        await admin.put_job("flow", schedule=Cron("0 3 * * *"), steps={"a": NewStep(payload=text)})
        file.write_text(await run("schedule", "export"))
        assert file.read_text().count(text) == 2
        assert "2 unchanged" in await run("schedule", "apply", str(file))


async def test_no_value_is_unused_while_a_node_is_down(tmp_path):
    async with RealCluster.in_directory(tmp_path) as cluster:
        leader = await cluster.leader()
        async with WORKER.client([cluster.url(leader)]) as client:
            assert (await client._call(FIND_UNUSED)).prefixes == ["0" * 16]
            await cluster.kill(next(name for name in cluster.names if name != leader))
            with pytest.raises(Unavailable):
                await client._call(FIND_UNUSED)
