"""A deploy that shifts the numbers of receives does not give a message to another question."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from support.tasks.replays import HOUR, MINUTE, started
from timeball.client import Conflict, Retry, TaskFailed, current_execution, task

A, B = ["draft a", "?", "send a"], ["draft b", "?", "send b"]
RETRY = Retry(max_attempts=3, initial_ms=10, max_ms=10)


class Program:
    """Makes a checkpoint for each step, and waits for an approval at each "?"."""

    def __init__(self, steps, form="receive"):
        self.steps, self.effects, self._form = steps, [], form

    async def body(self, run):
        for step in self.steps:
            if step.startswith("patched") and not await run.patched(step):
                continue
            with run.unchecked() if step.startswith("unchecked") else nullcontext():
                if not step.endswith("?"):
                    await run.checkpoint(step, self.effects.append, step)
                elif self._form == "first":
                    await run.first(run.receive("approval"), run.sleep("expiry", 9 * HOUR))
                else:
                    await getattr(run, self._form)("approval")

    def plain(self) -> None:
        run = current_execution()
        for step in self.steps:
            if step == "?":
                run.sync.receive("approval")
            else:
                run.sync.checkpoint(step, self.effects.append, step)

    async def deploy(self, steps, approvals):
        """Change the steps after so many approvals, and then approve all that is left."""
        body = self.body
        if self._form == "plain":
            body = task(name="plain", retry=RETRY)(lambda: self.plain())
        async with started(body) as execution:
            for _ in range(approvals):
                await execution.send("approval")
            await asyncio.sleep(60)
            self.steps = steps
            self.effects.clear()
            for _ in range(3):
                with suppress(Conflict):  # it has ended
                    await execution.send("approval")
            await execution.result()


@pytest.mark.parametrize("form", ["receive", "receive_request", "first", "plain"])
@pytest.mark.parametrize(
    ("old", "approvals", "new", "effects"),
    [
        pytest.param(A + B, 1, B, [], id="removed"),
        pytest.param(A + B, 1, B + A, [], id="swapped"),
        pytest.param(A[1:] + B[1:], 1, B[1:], [], id="removed without drafts"),
        pytest.param(B, 0, A + B, ["draft a"], id="added"),
        pytest.param(A + B, 0, B, ["draft b"], id="removed while it waits"),
    ],
)
async def test_an_approval_does_not_go_to_another_question(form, old, approvals, new, effects):
    program = Program(old, form)
    with pytest.raises(TaskFailed, match=r"test_shifted_receives.py.*run\.patched") as raised:
        await program.deploy(new, approvals)
    assert raised.value.error_type == "CheckpointMismatch"
    assert program.effects == effects


@pytest.mark.parametrize(
    ("new", "effects"),
    [
        (A + B, []),
        (["log", *A, *B], ["log"]),
        (A[1:] + B, []),
        (["patched draft", "patched ?", *A, "patched log", *B], []),
        ([*A, "unchecked log", *B], ["unchecked log"]),
        (["unchecked draft", *A[1:], *B], ["unchecked draft"]),
        (
            ["draft", "unchecked ?", "log", "send a", "draft b", "unchecked ?", "send b"],
            ["draft", "log"],
        ),
    ],
)
async def test_a_change_that_shifts_no_receive_is_accepted(new, effects):
    program = Program(A + B)
    await program.deploy([*new, "?"], 1)
    assert program.effects == [*effects, "send b"]


async def test_receives_that_were_withdrawn_are_not_taken_for_a_change():
    async def body(run):
        got = []
        while len(got) < 3:
            with suppress(TimeoutError):
                async with run.timeout("turn", MINUTE):
                    got.append(await run.receive("m"))
            await run.checkpoint("note", int)
        return got

    async with started(body) as execution:
        for number in range(3):
            await asyncio.sleep(100)
            await execution.send("m", number)
        assert await execution.result() == [0, 1, 2]


async def test_a_listener_that_lags_in_a_replay_is_not_taken_for_a_change():
    async def body(run):
        async def listen():
            await asyncio.sleep(20)
            await run.receive("m")

        await run.receive("m")
        listener = asyncio.create_task(listen())
        await run.sleep("listen", HOUR)
        listener.cancel()
        await asyncio.wait([listener])
        return await run.checkpoint("end", int)

    async with started(body) as execution:
        await execution.send("m")
        assert await execution.result() == 0
