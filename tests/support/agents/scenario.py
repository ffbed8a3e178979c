"""What every integration must survive: two killed workers, and a failover while it waits."""

import asyncio
import os
import signal
import sys
from contextlib import asynccontextmanager, suppress

from support.agents import shop
from support.agents.jobs import surviving
from support.agents.model_server import OFFLINE, Call, ModelServer, Say
from support.api_keys import APP, WORKER
from support.real_clusters import RealCluster
from timeball.client import Discard, task

SCRIPT = (
    Say("Let me look.", [Call("look_up", {"item": item}) for item in ("tea", "slow", "jam")]),
    Say(
        "I need two approvals.",
        [
            Call("refund", {"order": 1}, id="$" + "x" * 600 + "1"),
            Call("look_up", {"item": "terms"}),
            Call("refund", {"order": 2}, id="$" + "x" * 600 + "2"),
        ],
    ),
    Say("This answer is lost with its worker.", stalls=True),
    Say("One refund is paid, and one is declined."),
)


@task(name="support", queue="support")
async def support(question: str, model_url: str) -> str:
    raise AssertionError("the workers have the real function")


@asynccontextmanager
async def workers(module, variables):
    """Run one worker. Yield a function that kills it and starts the next."""
    parent = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", shop.__name__, module),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, **OFFLINE, **variables},
        start_new_session=True,
    )

    async def start():
        parent.stdin.write(b"\n")
        return int(await parent.stdout.readline())

    async def replace():
        nonlocal pid
        os.kill(pid, signal.SIGKILL)
        pid = await start()

    try:
        pid = await start()
        yield replace
    finally:
        with suppress(ProcessLookupError):
            os.killpg(parent.pid, signal.SIGKILL)
        await parent.communicate()


async def check_agent_survives(module, directory):
    """Run the agent of `module`, as `shop` describes it, on three real nodes."""
    effects, entries = directory / "effects", []
    effects.touch()

    async def read():
        async for entry in job.stream("tokens", str):
            entries.append(entry)  # noqa: PERF401 (the test looks at them meanwhile)

    async def until(is_reached):
        while not await is_reached():
            execution = await client.execution(job.execution_id)
            assert execution.state not in ("dead", "succeeded"), execution
            await asyncio.sleep(0.05)

    async def has_stored(*texts):
        stored = repr([each.value async for each in client.checkpoints(job.execution_id)])
        return all(text in stored for text in texts)

    async def has_two_of_three_results():
        is_slow_running = "looked up slow" in effects.read_text()
        return is_slow_running and await has_stored("looked up tea", "looked up jam")

    async def is_suspended_after(*texts):
        return await has_stored(*texts) and await job.state() == "suspended"

    async def is_in_the_last_answer():
        return "This answer" in surviving(entries)

    async with RealCluster.in_directory(directory) as cluster, APP.client(cluster.urls) as client:
        variables = WORKER.variables(cluster.urls) | {shop.EFFECTS: str(effects)}
        with ModelServer(*SCRIPT) as model:
            async with workers(module, variables) as kill_worker, asyncio.TaskGroup() as group:
                job = await support.submit(client, "Refund my orders.", model.url)
                group.create_task(read())
                await until(has_two_of_three_results)
                await kill_worker()

                await until(lambda: is_suspended_after("about 1", "about 2", "looked up terms"))
                await cluster.kill(await cluster.leader())
                await cluster.leader()
                await job.send_message("approval 2", True)
                await until(lambda: is_suspended_after("refunded 2"))
                await job.send_message("approval 1", False)

                await until(is_in_the_last_answer)
                await kill_worker()
                result = await job.result()

    assert len(model.requests) == len(SCRIPT)
    assert result == model.texts[-1]
    assert surviving(entries) == "".join(model.texts)
    assert any(isinstance(entry, Discard) for entry in entries)

    lines = effects.read_text().splitlines()
    assert sorted(line.rpartition(" ")[0] for line in lines) == [
        *("asked about 1", "asked about 2"),
        *(f"looked up {item}" for item in ("jam", "slow", "slow", "tea", "terms")),
        "refunded 2",
    ]
    latest = {line.rpartition(" ")[0]: line for line in lines}
    assert model.tool_results() == [
        *(latest[f"looked up {item}"] for item in ("tea", "slow", "jam")),
        *("declined 1", latest["looked up terms"], latest["refunded 2"]),
    ]
    # A replay has rebuilt the same conversation.
    assert model.requests[-1]["messages"] == model.requests[-2]["messages"]
