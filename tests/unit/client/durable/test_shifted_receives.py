"""A deploy that shifts the numbers of receives does not give a message to another question."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress

import pytest

from support.tasks.replays import HOUR, MINUTE, started
from timeball.client import Conflict, NotFound, Retry, Snooze, TaskFailed, current_execution, task

A, B = ["draft a", "?", "send a"], ["draft b", "?", "send b"]
RETRY = Retry(max_attempts=3, initial_ms=10, max_ms=10)


@task
async def mail(text: str) -> None:
    pass


class Program:
    """Waits for an approval at each "?". Any other step is a checkpoint, unless its name says."""

    def __init__(self, steps, form="receive"):
        self.steps, self.effects, self.warnings, self._form = steps, [], [], form

    async def body(self, run):
        if self._form != "branch":
            return await self._perform(run)
        other = asyncio.create_task(run.sleep("other", 2 * HOUR))
        return await asyncio.gather(self._perform(run), other)

    async def _perform(self, run):
        for step in self.steps:
            if step.startswith("patched") and not await run.patched(step):
                continue
            with run.unchecked() if step.startswith("unchecked") else nullcontext():
                if step.startswith("enqueue"):
                    await mail.aenqueue(step)
                elif step.startswith("write"):
                    run.write("items", step)
                elif not step.endswith("?"):
                    await run.checkpoint(step, self.effects.append, step)
                elif self._form == "first":
                    await run.first(run.receive("approval"), run.sleep("expiry", 9 * HOUR))
                else:
                    await getattr(run, self._form.replace("branch", "receive"))("approval")

    def plain(self) -> None:
        if self._form == "plain":
            return self._perform_blocking(current_execution())
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(self._perform_blocking, current_execution()).result()

    def _perform_blocking(self, run) -> None:
        for step in self.steps:
            if step == "?":
                run.sync.receive("approval")
            else:
                run.sync.checkpoint(step, self.effects.append, step)

    async def deploy(self, steps, approvals):
        """Change the steps after so many approvals, and then approve all that is left."""

        @task(name=mail.name)
        async def deliver(text: str) -> None:
            self.effects.append(text)

        body = self.body
        if self._form in ("plain", "pool"):
            body = task(name="plain", retry=RETRY)(lambda: self.plain())
        async with started(body, deliver) as execution:
            for _ in range(approvals):
                await execution.send("approval")
            await asyncio.sleep(60)
            self.steps = steps
            self.effects.clear()
            for _ in range(3):
                with suppress(Conflict):  # it has ended
                    await execution.send("approval")
            try:
                await execution.result()
            finally:
                await asyncio.sleep(1)
                view = await execution.view()
                self.warnings = view.warnings
                if view.streams:
                    self.effects += [x async for x in execution.job.stream("items", follow=False)]


@pytest.mark.parametrize("form", ["receive", "receive_request", "first", "plain", "branch", "pool"])
@pytest.mark.parametrize(
    ("old", "approvals", "new", "effects"),
    [
        pytest.param(A + B, 1, B, [], id="removed"),
        pytest.param(A + B, 1, B + A, [], id="swapped"),
        pytest.param(A[1:] + B[1:], 1, B[1:], [], id="removed without drafts"),
        pytest.param(B, 0, A + B, [], id="added"),
        pytest.param(A + B, 0, B, [], id="removed while it waits"),
    ],
)
async def test_an_approval_does_not_go_to_another_question(form, old, approvals, new, effects):
    program = Program(old, form)
    with pytest.raises(TaskFailed, match=r"test_shifted_receives.py.*run\.patched") as raised:
        await program.deploy(new, approvals)
    assert raised.value.error_type == "CheckpointMismatch"
    assert program.effects == effects


@pytest.mark.parametrize("form", ["receive", "branch"])
@pytest.mark.parametrize(
    ("first", "effect"),
    [("enqueue a", ["enqueue b"]), ("send a", ["enqueue b"]), ("send a", ["write b"]), ("a", [])],
)
async def test_no_enqueue_item_or_result_rests_on_another_approval(form, first, effect):
    program = Program(["?", first, "?", *effect], form)
    with pytest.raises(TaskFailed, match="without repeating the stored"):
        await program.deploy(["?", *effect], 1)
    assert not program.effects


async def test_a_step_that_stays_before_a_receive_does_not_hide_a_replaced_one():
    with pytest.raises(
        TaskFailed, match="step 'draft b' without repeating the stored step 'draft a'"
    ):
        await Program(["draft a", "notify", "?"]).deploy(["draft b", "notify", "?"], 0)


async def test_one_name_on_two_lines_causes_no_warning():
    async def body(run):
        await run.receive("approval")
        await run.receive("approval")

    async with started(body) as execution:
        await execution.send("approval")
        await asyncio.sleep(60)
        await execution.send("approval")
        await execution.result()
        assert not (await execution.view()).warnings


@pytest.mark.parametrize("cause", ["snooze", "error"])
async def test_a_change_that_is_made_again_between_receives_is_accepted(cause):
    snoozes = [MINUTE] * (cause == "snooze")

    async def body(run):
        for number in range(3):
            await run.receive("m")
            await mail.aenqueue(str(number))
            if cause == "error":
                with suppress(NotFound):
                    await run.client.send_message("1-1", "m")
        if snoozes:
            raise Snooze(snoozes.pop())

    async with started(body, mail) as execution:
        for _ in range(3):
            await asyncio.sleep(10)
            await execution.send("m")
        await execution.result()


async def test_branches_that_share_a_list_may_take_other_items_in_a_replay():
    lag_s = 0

    async def body(run):
        async def work():
            for item in items:
                await run.receive(f"approval {item}")
                await run.checkpoint(f"send {item}", int)
                await asyncio.sleep(lag_s * (item == "a"))

        items = iter("abc")
        await asyncio.gather(work(), work())

    async with started(body) as execution:
        for item in "abc":
            await execution.send(f"approval {item}")
            await asyncio.sleep(60)
            lag_s = 20
        await execution.result()
        assert not [x for x in (await execution.view()).attempts if x.error_type]


@pytest.mark.parametrize("form", ["receive", "branch"])
@pytest.mark.parametrize(
    ("new", "effects"),
    [
        (A + B, []),
        (["patched draft", "patched ?", *A, "patched log", *B], []),
        ([*A, "unchecked log", *B], ["unchecked log"]),
    ],
)
async def test_a_change_that_shifts_no_receive_is_accepted(form, new, effects):
    program = Program(A + B, form)
    await program.deploy([*new, "?"], 1)
    assert program.effects == [*effects, "send b"]


async def test_a_receive_on_another_line_does_not_get_the_message_of_a_removed_one():
    async def body(run):
        if not is_deployed:
            await run.receive("answer")
        return await run.receive("answer")

    is_deployed = False
    async with started(body) as execution:
        await execution.send("answer", "name")
        await asyncio.sleep(60)
        is_deployed = True
        await execution.send("answer", "age")
        with pytest.raises(TaskFailed, match="the end of the task without repeating"):
            await execution.result()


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
