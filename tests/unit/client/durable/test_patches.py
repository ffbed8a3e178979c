"""`run.patched`. A deploy is a change of `Code.version` while the execution waits."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, nullcontext, suppress
from datetime import timedelta

import pytest

from support.tasks.replays import HOUR, started
from timeball.client import Retry, TaskFailed, Worker, current_execution, task
from timeball.client.testing import VirtualCluster


class Code:
    """Version 1 lacks the patch, version 2 has it, and version 3 has only the new code."""

    def __init__(self):
        self.version, self.done = 1, []

    async def is_new(self, name="moderate"):
        return await current_execution().patched(name) if self.version == 2 else self.version == 3

    async def do(self, name):
        await current_execution().checkpoint(name, self._note, name)

    async def _note(self, name: str) -> None:
        self.done.append(name)

    async def post(self, suffix=""):
        if await self.is_new(f"moderate{suffix}"):
            await self.do(f"moderate{suffix}")
        await self.do(f"publish{suffix}")

    async def deploy(self, version, *messages):
        self.version = version
        for name in messages:
            await self.job.send_message(name)
        await asyncio.sleep(60)

    async def facts(self):
        listed = self.client.checkpoints(self.job.execution_id)
        return [each.value async for each in listed if each.name.startswith("$patch-")]


@pytest.fixture
def code():
    return Code()


@asynccontextmanager
async def running(code, function):
    article = task(function, name="article", retry=Retry(initial_ms=100_000, max_ms=100_000))
    async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
        code.client = cluster.client()
        async with Worker(code.client, tasks=[article, notify]):
            code.job = await article.submit(code.client)
            await asyncio.sleep(60)
            yield code.job


@task
async def notify() -> None:
    pass


@pytest.mark.parametrize(
    ("before", "after", "done"),
    [([], ["a", "b"], ["moderate", "publish"]), (["a"], ["b"], ["publish"])],
)
async def test_only_a_run_that_has_not_passed_takes_the_new_code(code, before, after, done):
    async def article():
        await current_execution().receive("a")
        await code.post()
        await current_execution().receive("b")

    async with running(code, article) as job:
        await code.deploy(1, *before)
        for name in after:
            await code.deploy(2, name)
        await job.result()
        assert code.done == done
        assert not (await code.client.execution(job.id)).warnings


async def test_a_run_that_waits_directly_after_the_patch_has_passed_it(code):
    async def article():
        answer = await code.is_new()
        await current_execution().receive("a")
        await current_execution().receive("b")
        return answer

    async with running(code, article) as job:
        await code.deploy(2, "a")
        await code.deploy(2, "b")
        assert await job.result() is False


async def test_each_pass_of_a_loop_keeps_its_answer_through_a_rollback(code):
    async def article():
        answers = []
        for number in range(7):
            await current_execution().receive("next")
            answers.append(await code.is_new())
            await code.do(f"publish {number}")
        return answers

    async with running(code, article) as job:
        await code.deploy(1, "next", "next", "next")
        await code.deploy(2, "next")
        await code.deploy(1, "next")
        await code.deploy(2, "next")
        assert [each[1:3] for each in await code.facts()] == [
            [3, False], [4, True], [5, False], [6, True]
        ]  # fmt: skip
        await code.deploy(2, "next")
        assert await job.result() == [False, False, False, True, False, True, True]


async def test_two_lines_with_one_name_get_one_answer(code):
    async def article():
        run = current_execution()
        reserves = code.version == 2 and await run.patched("stock")
        await run.receive("a")
        releases = code.version == 2 and await run.patched("stock")
        return [reserves, releases]

    async with running(code, article) as job:
        await code.deploy(2, "a")
        assert await job.result() == [False, False]


@pytest.mark.parametrize("is_scoped", [False, True])
@pytest.mark.parametrize("passed", ["a", "b"])
async def test_concurrent_branches_get_their_own_answers(code, passed, is_scoped):
    async def branch(name):
        run = current_execution()
        with run.scope(name) if is_scoped else nullcontext():
            await run.receive(name)
            await code.post(f" {name}")
            await run.receive(f"end {name}")

    async def article():
        await asyncio.gather(branch("a"), branch("b"))

    other = "ab".replace(passed, "")
    async with running(code, article) as job:
        await code.deploy(1, passed)
        await code.deploy(2, other)
        await code.deploy(2, "end a", "end b")
        await job.result()
        assert code.done == [f"publish {passed}", f"moderate {other}", f"publish {other}"]


@pytest.mark.parametrize("passed", ["a", "b"])
async def test_threads_get_their_own_answers(code, passed):
    def branch(run, name):
        with run.scope(name):
            run.sync.receive(name)
            answer = code.version == 2 and run.sync.patched("moderate")
            run.sync.receive(f"end {name}")
            return answer

    def article():
        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(branch, [current_execution()] * 2, "ab"))

    async with running(code, article) as job:
        await code.deploy(1, passed)
        await code.deploy(2, "ab".replace(passed, ""))
        await code.deploy(2, "end a", "end b")
        assert await job.result() == [passed != "a", passed != "b"]


async def test_one_name_in_concurrent_branches_is_refused(code):
    async def article():
        await asyncio.gather(code.is_new(), code.is_new())

    code.version = 2
    async with running(code, article) as job:
        with pytest.raises(TaskFailed, match="concurrent branches"):
            await job.result()


async def test_a_missing_await_is_refused_before_the_new_code_runs(code):
    async def article():
        if current_execution().patched("moderate"):
            await code.do("moderate")

    async with running(code, article) as job:
        with pytest.raises(TaskFailed, match="never awaited"):
            await job.result()
        assert not code.done


async def test_a_restart_takes_the_new_code(code):
    async def article():
        run = current_execution()
        await code.post()
        await run.receive("a")
        if not run.restart_value(bool, False):
            run.restart(True)

    async with running(code, article):
        await code.deploy(2, "a")
        assert code.done == ["publish", "moderate", "publish"]


async def test_the_patch_can_be_removed_once_runs_take_the_new_code(code):
    async def article():
        await code.post()
        await current_execution().receive("a")

    code.version = 2
    async with running(code, article) as job:
        await code.deploy(3, "a")
        await job.result()
        assert code.done == ["moderate", "publish"]
        assert not (await code.client.execution(job.id)).warnings


async def test_a_call_that_a_deploy_has_removed_does_not_hide_a_later_patch(code):
    async def article():
        if code.version == 1:
            with current_execution().unchecked():
                await code.do("removed")
        await current_execution().receive("a")
        return await code.is_new()

    async with running(code, article) as job:
        await code.deploy(2, "a")
        assert await job.result() is True


@pytest.mark.parametrize("first", [1, 2])
async def test_an_enqueue_before_a_failure_shows_which_code_has_passed(code, first):
    async def article():
        run = current_execution()
        await code.do("draft")
        answer = await code.is_new()
        await notify.aenqueue()
        if run.attempt == 1:
            raise OSError("try again")
        return answer

    code.version = first
    async with running(code, article) as job:
        await code.deploy(2)
        assert await job.result() is (first == 2)


async def test_a_branch_that_lags_in_the_replay_does_not_hide_the_patch_of_another(code):
    async def lagging():
        await asyncio.sleep(1)
        await current_execution().receive("end")

    async def posting():
        await current_execution().receive("submitted")
        await code.post()

    async def article():
        await asyncio.gather(posting(), lagging())

    async with running(code, article) as job:
        await code.deploy(2, "submitted", "end")
        await job.result()
        assert code.done == ["moderate", "publish"]
        assert not (await code.client.execution(job.execution_id)).warnings


async def test_an_answer_stays_although_its_run_fails_and_its_reason_is_passed_over(code):
    answers = []

    async def article():
        if code.version == 1:
            with current_execution().unchecked():
                await code.do("skipped later")
            raise ConnectionError
        answers.append(await code.is_new())
        await code.do("publish")
        if len(answers) == 1:
            raise ConnectionError

    retried = task(retry=Retry(max_attempts=3, initial_ms=60_000, max_ms=60_000))(article)
    async with VirtualCluster(tasks=[retried]) as cluster:
        job = await retried.submit(cluster.client())
        await cluster.advance(seconds=1)
        code.version = 2
        await job.result(wait_ms=600_000)
    assert answers == [False, False]


async def test_a_patch_after_the_last_call_of_an_expired_block_keeps_its_answer():
    answers = []

    async def body(run):
        with suppress(TimeoutError):
            async with run.timeout("work", timedelta(seconds=10)):
                await run.checkpoint("begin", int)
                answers.append(await run.patched("new"))
                await asyncio.sleep(20)
        await run.sleep("pause", HOUR)

    async with started(body) as execution:
        await execution.result()
    assert answers == [True, True]


@pytest.mark.parametrize("is_other_later", [False, True])
async def test_a_crash_on_entering_a_limit_does_not_hide_a_patch(code, is_other_later):
    crashes, entering = ["its worker has died"], asyncio.Event()

    async def other(run):
        await code.do("draft")
        await entering.wait()
        async with run.timeout("other", HOUR):
            await asyncio.sleep(5)

    async def posting(run, root):
        if crashes:
            await asyncio.sleep(1)
            entering.set()
            if not is_other_later:
                await asyncio.sleep(1)
        async with run.timeout("posting", HOUR):
            if crashes:
                run.lose(crashes.pop())
                root.cancel()
            await code.post()

    async def body(run):
        await asyncio.gather(other(run), posting(run, asyncio.current_task()))

    code.version = 2
    async with started(body) as execution:
        await execution.result()
        assert "moderate" in code.done
        assert not (await execution.view()).warnings


@pytest.mark.parametrize("has_call", [False, True])
async def test_old_code_that_has_gone_on_in_a_limit_has_passed_its_patch(code, has_call):
    async def posting(run):
        async with run.timeout("outer", HOUR):
            answer = await code.is_new()
            if has_call:
                await code.do("publish")
            async with run.timeout("inner", HOUR):
                if code.version == 1:
                    code.version = 2
                    raise OSError("try again")
        return answer

    async def body(run):
        return await asyncio.gather(posting(run), code.do("other"))

    async with started(body) as execution:
        assert await execution.result() == [False, None]


@pytest.mark.parametrize("is_moved", [False, True])
async def test_a_limit_that_a_deploy_puts_around_a_stored_call_does_not_hide_it(code, is_moved):
    async def body(run):
        is_first = code.version == 1
        async with nullcontext() if is_first else run.timeout("work", HOUR):
            answer = code.version == 3 and await run.patched("moderate")
            await code.do("publish")
            async with run.timeout("work", HOUR) if is_first and is_moved else nullcontext():
                if code.version < 3:
                    code.version += 1
                    raise OSError("try again")
        return answer

    async with started(body) as execution:
        assert await execution.result() is False
