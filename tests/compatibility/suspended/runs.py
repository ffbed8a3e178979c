"""Suspends sample runs with one release, and resumes them with another.

    runs.py record RELEASE…    writes RELEASE.json, which `test_suspended_runs.py` resumes
    runs.py downgrade          resumes what this checkout suspends with the previous release

Both need the git history. The samples use only what 0.16.0 had.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import msgspec

from compatibility.digests.processes import PREVIOUS, extract, python
from support.agents import frameworks
from support.agents.model_server import OFFLINE, Call, ModelServer, Say
from timeball.client import current_execution, current_sync_client, task
from timeball.client.agents import checkpointed
from timeball.client.messages import CheckpointWrite, Suspension
from timeball.client.testing import RecordingCluster

HERE = Path(__file__).parent
RELEASES = "0.16.0", "0.19.4", "0.20.0", "0.21.0", "0.22.0", "0.23.0", "0.24.0", "0.25.0"
WORLD = SimpleNamespace(day=4, url="", effects=[])
"""What the samples read and change. Live data changes when `day` does."""


def look_up() -> None:
    """Look."""
    WORLD.effects.append("looked up")


def finish() -> None:
    WORLD.effects.append("finished")


async def approved() -> None:
    await current_execution().receive("approval")
    await current_execution().checkpoint("finish", finish)


def dated(framework):
    async def ask():
        instructions = f"Today is January {WORLD.day:02}, or 2027-01-{WORLD.day:02}."
        await framework(WORLD.url, instructions, [look_up])("Refund it.")
        await approved()

    return ask


async def skipped_agent():
    if WORLD.day == 4:
        await frameworks.pydantic_ai(WORLD.url, tools=[look_up])()
    await approved()


async def reminders():
    for _ in range(2 if WORLD.day == 4 else 1):
        await current_execution().checkpoint("remind", look_up)
        await current_execution().receive("approval")
    await current_execution().checkpoint("finish", finish)


async def sign_up():
    if WORLD.day == 4:
        await current_execution().checkpoint("create contact", look_up)
    else:
        await current_execution().checkpoint("update contact", int)
    await approved()


async def trace_ids():
    for item in "ab":
        await price(item, f"trace {WORLD.day}")
    await approved()


@checkpointed
async def price(_item: str, _trace_id: str) -> None:
    look_up()


SAMPLES = {
    **{each.__name__: dated(each) for each in frameworks.FRAMEWORKS},
    **{each.__name__: each for each in (skipped_agent, reminders, sign_up, trace_ids)},
}


def suspend(name):
    """Run a sample until its last wait, and return its checkpoints."""
    script = Say(calls=[Call("look_up")]), Say()
    with ModelServer(*script) as model, RecordingCluster() as cluster:
        vars(WORLD).update(day=4, url=model.url)
        job = task(SAMPLES[name], name=name).enqueue()
        if name == "reminders":
            job.send_message("approval")
        cluster.run_due()
        assert job.state() == "suspended"
        job.send_message("approval")  # only a delivery shows the hashes of the calls
        [held] = current_sync_client().claim(worker="recorder").executions
    fields = "name", "kind", "call_hash", "message", "value"
    listed = msgspec.to_builtins(held.durable.checkpoints)
    return [{field: x[field] for field in fields if x.get(field) not in (None, "")} for x in listed]


def resume(name, checkpoints, day):
    """Check that a run finishes with no call repeated, and return how often it was parked."""
    with ModelServer() as model, RecordingCluster(check_replays=False) as cluster:
        vars(WORLD).update(day=day, url=model.url, effects=[])
        job, client = task(SAMPLES[name], name=name).enqueue(), current_sync_client()
        [held] = client.claim(worker="another release").executions
        hold = {"execution_id": held.execution_id, "token": held.token}
        *answered, waiting = (each["name"] for each in checkpoints if each["kind"] == "receive")
        for _ in answered:
            job.send_message("approval")
        for each in checkpoints:
            client.write_checkpoints([msgspec.convert(each | hold, CheckpointWrite)])
        client.suspend([Suspension(**hold, waiting_for=[waiting])])
        job.send_message("approval")
        cluster.run_due()
        parked = 0
        # `downgrade` runs this with the previous release, whose executions lack the field.
        while getattr(client.execution(job.execution_id), "parked", None) and parked < 10:
            assert parked or not WORLD.effects
            parked += 1
            client.go_on(job.execution_id)
            cluster.run_due()
        assert (job.state(), WORLD.effects, model.requests) == ("succeeded", ["finished"], [])
        return parked


def _run_in(release, *arguments):
    with tempfile.TemporaryDirectory() as directory:
        code = release and extract(release, Path(directory))
        command = [*python(code), "-m", "compatibility.suspended.runs", *arguments]
        subprocess.run(command, check=True, env=os.environ | OFFLINE)


def main(*arguments):
    match arguments:
        case ["record", *releases]:
            for release in releases:
                _run_in(release, "suspend", HERE / f"{release}.json")
        case ["downgrade"]:
            with tempfile.NamedTemporaryFile() as file:
                _run_in(None, "suspend", file.name)
                _run_in(PREVIOUS, "resume", file.name)
                print(f"{PREVIOUS} has resumed {len(SAMPLES)} runs of this checkout")
        case ["suspend", path]:
            lines = (f"{json.dumps(name)}: {json.dumps(suspend(name))}" for name in SAMPLES)
            Path(path).write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")
        case ["resume", path]:
            for name, checkpoints in json.loads(Path(path).read_text("utf-8")).items():
                assert not resume(name, checkpoints, day=4)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])
