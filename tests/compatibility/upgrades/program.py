"""An application that the upgrade scenarios run on any release. It uses only what 0.16.0 had.

submit FILE    submits jobs until its input ends, and adds each acknowledged one to the file
collect FILE   waits for those jobs, and prints which code has run each
operate        cancels, edits and pauses a schedule each, and waits for the last one to finish
schedules      prints the schedules
"""

import asyncio
import json
import sys
from datetime import timedelta
from pathlib import Path

import timeball
from compatibility.digests import schedules_app
from timeball.client import Client, current_execution, task

CODE = Path(timeball.__file__).parents[1].name
"""The release, if it was extracted; see `Programs`."""
PAUSE_S = 0.1
cancelled, edited, paused, finished = schedules_app.TASKS


@task(name="double")
async def double(number: int) -> list:
    return [2 * number, CODE]


@task(name="double_later")
async def double_later(number: int) -> list:
    """Workers of two releases may share its run."""
    run = current_execution()
    doubled = await run.checkpoint("double", lambda: 2 * number)
    await run.sleep("pause", timedelta(seconds=2))
    return [doubled, CODE]


async def submit(client: Client, path: str) -> None:
    """An error ends the program, because a rolling upgrade must cause none."""
    input_ended = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
    number = 0
    with open(path, "a", encoding="utf-8", buffering=1) as acknowledged:  # noqa: ASYNC230
        while not input_ended.done():
            number += 1
            job = await (double if number % 5 else double_later).submit(client, number)
            print(job.execution_id, number, file=acknowledged)
            await asyncio.sleep(PAUSE_S)


async def collect(client: Client, path: str) -> None:
    codes = []
    for line in Path(path).read_text("utf-8").splitlines():  # noqa: ASYNC240
        execution_id, number = line.split()
        ended = await client.wait(execution_id)
        successes = [one for one in ended.attempts if one.outcome == "succeeded"]
        assert (ended.state, len(successes)) == ("succeeded", 1), ended
        assert ended.result[0] == 2 * int(number), ended
        codes.append(ended.result[1])
    print(json.dumps(codes))


async def _schedules(client: Client) -> dict[str, list]:
    found = {}
    for name in (each.name for each in schedules_app.TASKS):
        async for job in client.jobs(task=name, consistency="strong"):
            assert name not in found, f"{name} has two schedules"
            is_paused = bool(job.timetable and job.timetable.paused)
            found[name] = [job.job_id, job.state, job.version, job.priority, is_paused]
    return found


async def operate(client: Client) -> None:
    ids = {name: fields[0] for name, fields in (await _schedules(client)).items()}
    await client.cancel(ids["cancelled"])
    await client.update_job(ids["edited"], priority=9)
    await client.pause_job(ids["paused"])
    while (await client.job(ids["finished"])).state != "completed":  # noqa: ASYNC110
        await asyncio.sleep(PAUSE_S)


async def schedules(client: Client) -> None:
    print(json.dumps(await _schedules(client)))


async def main(command: str, *arguments: str) -> None:
    commands = {each.__name__: each for each in (submit, collect, operate, schedules)}
    async with Client() as client:
        await commands[command](client, *arguments)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
