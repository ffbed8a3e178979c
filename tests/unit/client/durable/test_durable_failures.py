"""What becomes of a durable task that reacts to a failure, and how the failure is reported."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import (
    CheckpointError,
    NonRetryable,
    Retry,
    TaskFailed,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import ImmediateCluster, VirtualCluster


async def run_to_end(parent, *children):
    async with (
        VirtualCluster(patience_s=60) as cluster,
        Worker(cluster.client(), tasks=[parent, *children]),
    ):
        return await (await parent.submit(cluster.client())).result()


def failing_once(error):
    errors = [error]

    def function() -> None:
        if errors:
            raise errors.pop()

    return function


@pytest.mark.parametrize("form", ["async", "plain", "group"])
async def test_a_task_that_has_undone_its_steps_is_not_retried(form):
    pay, undone = failing_once(ConnectionError("no route")), []

    async def awaiting() -> None:
        run = current_execution()
        try:
            if form == "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(run.checkpoint("pay", pay))
            else:
                await run.checkpoint("pay", pay)
        except Exception:
            await run.checkpoint("undo", undone.append, 1)
            raise

    def blocking() -> None:
        run = current_execution().sync
        try:
            run.checkpoint("pay", pay)
        except ConnectionError:
            run.checkpoint("undo", undone.append, 1)
            raise

    with pytest.raises(TaskFailed, match=r"'pay' raised ConnectionError.*not retried") as raised:
        await run_to_end(task(blocking if form == "plain" else awaiting))
    assert (raised.value.execution.attempts_used, undone) == (1, [1])
    assert "no route" in raised.value.execution.attempts[-1].backtrace


def test_a_test_cluster_reports_the_futile_retry_too():
    @task
    def book() -> None:
        run = current_execution().sync
        try:
            run.checkpoint("pay", failing_once(ConnectionError()))
        finally:
            run.checkpoint("undo", int)

    with ImmediateCluster(), pytest.raises(CheckpointError, match="--from-checkpoint pay"):
        book.enqueue().result()


@pytest.mark.parametrize(("error", "attempts"), [(NonRetryable, 5), (ConnectionError, 1)])
async def test_an_error_that_is_final_anyway_is_reported_as_it_is(error, attempts):
    @task(retry=Retry(max_attempts=attempts))
    async def book() -> None:
        run = current_execution()
        try:
            await run.checkpoint("pay", failing_once(error("declined")))
        finally:
            await run.checkpoint("undo", int)

    with pytest.raises(TaskFailed) as raised:
        await run_to_end(book)
    assert raised.value.execution.attempts[-1].error_type == error.__name__


class Declined(Exception):
    def __init__(self, code):
        super().__init__(f"declined with {code}")
        self.code = code


def saga(error, form="except"):
    """Return a task that resumes after it has undone a step, and the errors that it has caught."""
    pay, caught = failing_once(error), []

    async def awaiting() -> str:
        run = current_execution()
        (failure,) = await asyncio.gather(run.checkpoint("pay", pay), return_exceptions=True)
        if failure is None:
            return "booked"
        caught.append(failure)
        await asyncio.gather(run.checkpoint("undo", int), run.checkpoint("notify", int))
        await run.sleep("pause", timedelta(minutes=1))
        return "undone"

    def blocking() -> str:
        run = current_execution().sync
        try:
            run.checkpoint("pay", pay)
        except Exception as failure:  # noqa: BLE001 (as users write it)
            caught.append(failure)
            run.checkpoint("undo", int)
            run.checkpoint("notify", failing_once(OSError()) if len(caught) == 1 else int)
            return "undone"
        return "booked"

    return task(awaiting if form == "gather" else blocking), caught


@pytest.mark.parametrize("form", ["except", "gather"])
@pytest.mark.parametrize("error", [Declined(51), FileNotFoundError(2, "missing", "a.txt")])
async def test_a_resumed_saga_takes_the_same_path(error, form):
    book, caught = saga(error, form)
    assert await run_to_end(book) == "undone"
    first, again = caught
    assert again is not first
    assert (type(again), str(again), again.args) == (type(first), str(first), first.args)
    assert getattr(again, "code", None) == getattr(first, "code", None)


async def test_a_saga_whose_error_cannot_be_rebuilt_fails_when_it_resumes(caplog):
    twins = [type("Twin", (Exception,), {}) for _ in range(2)]  # no name tells them apart
    with pytest.raises(TaskFailed, match=r"'pay' raised Twin.*cannot be rebuilt"):
        await run_to_end(saga(twins[0](), "gather")[0])
    assert "it will fail if it has to resume" in caplog.text


async def test_a_value_that_looks_like_a_stored_error_is_returned():
    @task
    async def echo() -> dict[str, str]:
        value = await current_execution().checkpoint("value", lambda: {"$raised": "no"})
        await current_execution().sleep("pause", timedelta(minutes=1))
        return value

    assert await run_to_end(echo) == {"$raised": "no"}


async def test_a_call_that_is_tried_again_after_a_sleep_keeps_its_key():
    keys = []

    async def pay() -> None:
        keys.append(current_execution().checkpoint_key)
        if len(keys) < 3:
            raise ConnectionError

    @task
    async def pay_twice() -> None:
        run, paid = current_execution(), 0
        while paid < 2:
            try:
                await run.checkpoint("pay", pay)
                paid += 1
            except ConnectionError:
                await run.sleep("back off", timedelta(minutes=1))

    await run_to_end(pay_twice)
    assert [key == keys[0] for key in keys] == [True, True, True, False]


async def test_a_call_of_another_branch_does_not_prevent_a_retry():
    pay = failing_once(ConnectionError())

    @task
    async def book() -> str:
        run, failing = current_execution(), asyncio.Event()

        async def signal_and_pay() -> None:
            failing.set()
            pay()

        async def other() -> None:
            await failing.wait()
            await run.checkpoint("unrelated", int)

        paying = run.checkpoint("pay", signal_and_pay)
        error, _ = await asyncio.gather(paying, other(), return_exceptions=True)
        if error:
            raise error
        return "booked"

    assert await run_to_end(book) == "booked"


async def test_an_error_that_a_branch_has_caught_is_stored_before_a_suspension():
    pay = failing_once(ConnectionError())

    @task
    async def book() -> str:
        run = current_execution()

        async def paying() -> str:
            await asyncio.sleep(1)
            try:
                await run.checkpoint("pay", pay)
            except ConnectionError:
                return "declined"
            return "paid"

        return (await asyncio.gather(paying(), run.sleep("pause", timedelta(minutes=1))))[0]

    assert await run_to_end(book) == "declined"


def trip(reacts, ending="return"):
    """Return a task in which one branch goes on after the other's failure, and its effects."""
    pay, effects = failing_once(ConnectionError()), []

    @task
    async def book() -> str:
        run, paid, errors = current_execution(), asyncio.Event(), []

        async def paying() -> None:
            try:
                await run.checkpoint("pay", pay)
            except ConnectionError as error:
                errors.append(error)
                raise
            finally:
                paid.set()

        async def flying() -> None:
            await run.checkpoint("flight", effects.append, "flight")
            await paid.wait()
            name = "cancel" if reacts and errors else "seat"
            await run.checkpoint(name, effects.append, name)
            if ending == "resume":
                await run.sleep("pause", timedelta(minutes=1))

        await asyncio.gather(paying(), flying(), return_exceptions=True)
        if errors:
            raise errors[0]
        if ending == "checkpoint":
            await run.checkpoint("ship", effects.append, "ship")
        if ending == "restart" and not run.restart_value(bool, False):
            run.restart(True)
        return "booked"

    return book, effects


@pytest.mark.parametrize("ending", ["return", "checkpoint", "resume", "restart"])
async def test_a_task_cannot_succeed_after_another_branch_has_undone_its_steps(ending, caplog):
    book, effects = trip(True, ending)
    with pytest.raises(TaskFailed, match="without repeating the stored step 'cancel'") as raised:
        await run_to_end(book)
    assert raised.value.error_type == "CheckpointMismatch"
    assert "ship" not in effects
    assert caplog.text.count("although checkpoint 'pay' has raised in another branch") == 1


@pytest.mark.parametrize("ending", ["return", "checkpoint", "resume"])
async def test_a_branch_that_ignores_the_error_of_another_keeps_its_checkpoints(ending):
    book, effects = trip(False, ending)
    assert await run_to_end(book) == "booked"
    assert effects[:3] == ["flight", "seat", *["ship"] * (ending == "checkpoint")]


async def test_the_error_of_a_task_group_names_its_first_member():
    @task
    async def decline() -> None:
        raise NonRetryable("declined")

    @task
    async def book() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(current_execution().call("pay", decline.step()))

    with pytest.raises(TaskFailed, match=r"sub-exception\): ChildFailed: .* declined"):
        await run_to_end(book, decline)


def test_a_sleep_that_is_too_long_names_its_limit():
    @task
    def wait() -> None:
        current_execution().sync.sleep("pause", timedelta.max)

    with ImmediateCluster(), pytest.raises(ValueError, match="sleep 'pause': at most"):
        wait.enqueue().result()
