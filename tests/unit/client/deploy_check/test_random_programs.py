"""A check is silent on unchanged code, wherever a random durable program has stopped."""

import asyncio
import os

from support.deploy_checks import DAY, release, report
from support.tasks.replay_programs import Interpreter, World, child, message_of, random_program
from timeball.client import Worker, current_execution

PROGRAMS = int(os.environ.get("TIMEBALL_CHECKED_PROGRAMS", "15"))


async def test_unchanged_random_programs_have_no_findings(client):
    async def interpret(seed: int):
        await Interpreter(current_execution(), World()).perform(programs[seed])
        await current_execution().sleep("end", DAY)

    programs = {seed: random_program(seed) for seed in range(PROGRAMS)}
    task = release(interpret)
    for seed, program in programs.items():
        if not any(node.kind.endswith("loop") or "late" in node.kind for node in program.walk()):
            job = await task.submit(client, seed)
            for node in program.walk():
                await job.send_message(message_of(node.name), f"sent {node.name}")
    for seconds in (1, 5, 2_000):
        async with Worker(client, tasks=[task, child], concurrency=1_000):
            await asyncio.sleep(seconds)
        found = await report(client, task, child, max_ms=10**8)
        assert sum(each.replayed_runs for each in found.sampled) == found.runs > 0
        assert not found.findings
