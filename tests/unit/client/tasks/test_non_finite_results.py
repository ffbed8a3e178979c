"""NaN and the infinities do not undo finished work: they arrive, although JSON has none."""

import math
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pydantic
import pytest

from timeball import App, Workflow, current_execution
from timeball.client import InvalidRequest, Worker

NAN, INF = math.nan, math.inf


@dataclass
class Summary:
    mean: float
    label: str


class Scores(pydantic.BaseModel):
    mean: float
    best: float | None
    each: list[float]


class Column:
    def __init__(self, values: list[float]) -> None:
        self.values = values

    def __repr__(self) -> str:
        return f"Column({self.values})"


CASES = [
    (float, NAN),
    (float | None, -INF),
    (float | str, NAN),
    (
        Any,
        {"ratio": INF, "text": "NaN", "at": datetime(2026, 1, 1, tzinfo=UTC), "more": (NAN, None)},
    ),
    (list[Summary], [Summary(1.5, "Infinity"), Summary(NAN, "empty")]),
    (list[Scores], [Scores(mean=NAN, best=INF, each=[1.0, NAN])]),
    (dict[int, float], {1: NAN, 2: 0.5}),
    (Column, Column([NAN, 1.0])),
]


@pytest.mark.parametrize(("kind", "value"), CASES)
def test_they_arrive_as_a_result_a_checkpoint_and_a_childs_result(timeball_recording, kind, value):
    cluster, app, seen = timeball_recording, App("stats"), []
    app.codec(Column, lambda column: column.values, Column)

    @app.task
    def compute() -> kind:
        return value

    def note(found: kind) -> None:
        seen.append(found)

    @app.task
    async def parent() -> None:
        run = current_execution()
        found = await run.checkpoint("compute", compute.function)
        await run.checkpoint("note", note, found)
        seen.extend([await run.call("child", compute.step()), found])  # after a replay

    job, other = compute.enqueue(), parent.enqueue()
    cluster.run_until_idle()
    assert other.result() is None
    assert list(map(repr, [job.result(), *seen])) == [repr(value)] * 4


@pytest.mark.parametrize("kind", [list[float], list[float | None], Any])
def test_a_later_step_gets_them(timeball_recording, kind):
    cluster, app = timeball_recording, App("stats")

    @app.task
    def mean(is_empty: bool) -> float:
        return NAN if is_empty else 1.0

    @app.task
    def report(means: kind) -> str:
        return repr(means)

    step = report.step([mean.step(False).output, mean.step(True).output])
    flow = Workflow(step).enqueue()
    cluster.run_until_idle()
    assert flow.result() == "[1.0, nan]"


async def test_other_readers_get_strings_and_an_argument_is_still_refused(timeball_cluster):
    client = timeball_cluster.client()

    async def handler(context):
        return [NAN, INF, -INF, 1.0]

    created = await client.create(payload=1)
    async with Worker(client, queue="default", handler=handler):
        await timeball_cluster.advance(seconds=1)
    ended = await client.execution(created.execution_id)
    assert (ended.state, ended.result) == ("succeeded", ["NaN", "Infinity", "-Infinity", 1.0])
    with pytest.raises(InvalidRequest, match="not a number"):
        await client.create(payload=NAN)


def test_a_step_with_another_annotation_gets_them(timeball_recording):
    cluster, app = timeball_recording, App("stats")

    @app.task
    def summarise() -> Summary:
        return Summary(NAN, "empty")

    @app.task
    def report(summary: Summary | str) -> str:
        return repr(summary)

    flow = Workflow(report.step(summarise.step().output)).enqueue()
    cluster.run_until_idle()
    assert flow.result() == "Summary(mean=nan, label='empty')"
