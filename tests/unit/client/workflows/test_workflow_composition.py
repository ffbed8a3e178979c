"""How steps are named, ordered and rendered, and which mistakes are caught before a submit."""

import msgspec
import pytest

from support.tasks.composed import square, total
from timeball.client import (
    Cron,
    InvalidArguments,
    InvalidRequest,
    NotFound,
    Step,
    Workflow,
    current_execution,
    task,
)


def test_workflow_steps_are_named_after_their_task_and_ordered_parents_first():
    a, b = square.step(2), square.with_options(priority=9).step(3)
    both = total.step([a.output, b.output, a.output])
    last = square.step(0).labelled("clean-up").after(both, [a], when="always")
    steps = Workflow(both, last).steps
    assert {name: (step.after, step.when) for name, step in steps.items()} == {
        "square": ((), "success"),
        "square:2": ((), "success"),
        "total": (("square", "square:2"), "success"),
        "square:clean-up": (("total", "square"), "always"),
    }
    assert steps["square:2"].priority == 9
    assert steps["total"].payload.args == {"$inputs": {"numbers": [(0, 2), (0, 1)]}}


def test_a_long_chain_and_a_wide_fan_in_stay_small():
    step = square.step(1)
    for _ in range(5_000):
        step = square.step(step.output)
    assert len(Workflow(step).steps) == 5_001
    wide = total.step([square.step(n).output for n in range(10_000)])
    assert len(msgspec.msgpack.encode(Workflow(wide).steps["total"].payload)) < 60


def test_any_task_name_gives_a_valid_step_name_and_a_periodic_task_runs_once():
    odd = task(name="-é/a:b", schedule=Cron("0 3 * * *"))(lambda: None)
    [(name, step)] = Workflow(odd.step()).steps.items()
    assert (name, step.schedule) == ("___a_b", None)


def cycle():
    first = square.step(1)
    return Workflow(first.after(square.step(first.output)))


@pytest.mark.parametrize(
    ("mistake", "kind", "says"),
    [
        (cycle, ValueError, "cycle: <step square> after <step square> after"),
        (lambda: Workflow(square), TypeError, r"task\.step\(\.\.\.\), got <task"),
        (lambda: Workflow(square.step(1).output), TypeError, "expected a step"),
        (lambda: Workflow([square.step(n).labelled("x") for n in (1, 2)]), ValueError, "square:x"),
        (lambda: square.step(1).labelled("a/b"), ValueError, "a label is"),
        (lambda: square.step(1).labelled(5), ValueError, "a label is a string"),
        (lambda: square.step(1).after("square"), TypeError, "got 'square'"),
        (lambda: square.step(1).after(when="failed"), ValueError, "'failure'"),
        (lambda: square.with_options(schedule=Cron("0 3 * * *")).step(1), TypeError, "put_job"),
        (lambda: square.step(), TypeError, "missing a required argument"),
        (lambda: square.step("2"), InvalidRequest, "square.number: Expected `int`"),
        (lambda: square.step(square.step(1)), InvalidRequest, "a step's `output`"),
        (lambda: total.step([1, square.step(1).output]), InvalidRequest, "only outputs"),
        (lambda: square.envelope(square.step(1).output), InvalidRequest, r"give task\.step"),
        (lambda: f"{square.step(1).output}", TypeError, "does not exist until"),
        (lambda: square.step(1).output + 1, TypeError, "does not exist until"),
        (lambda: bool(square.step(1).output), TypeError, "does not exist until"),
        (lambda: square.step(1).output.real, AttributeError, "does not exist until"),
    ],
)
def test_workflow_composition_mistakes_are_reported_with_the_remedy(mistake, kind, says):
    with pytest.raises(kind, match=says):
        mistake()


def test_a_worker_that_cannot_fill_in_outputs_does_not_use_the_default():
    @task
    def optional(number: int = 0) -> None: ...

    step = optional.step(square.step(1).output)
    assert isinstance(step, Step)
    with pytest.raises(InvalidArguments, match="inputs"):
        optional.arguments(Workflow(step).steps["optional"].payload.args)


def squares(numbers):
    return Workflow([square.step(number) for number in numbers], name="squares")


def test_empty_group_has_succeeded_at_once(timeball_recording):
    job = squares([]).enqueue()
    # A page that polls does not know how many steps the run had.
    for handle in job, squares([]).job(job.id), squares([1]).job(job.id):
        assert (handle.state(), handle.result()) == ("succeeded", [])
        assert (handle.progress(), handle.cancel()) == ({"done": 0, "total": 0}, False)
    assert timeball_recording.enqueued() == []
    with pytest.raises(NotFound):
        Workflow(square.step(1), name="one").job(job.id)
    with pytest.raises(ValueError, match="at least one"):
        squares([]).job(squares([1]).enqueue().id)


async def test_durable_task_replays_an_empty_group(timeball_immediate):
    @task
    async def report() -> list[int]:
        job = await current_execution().checkpoint("start", squares([]).aenqueue)
        return await job.result()

    assert await (await report.aenqueue()).result() == []
