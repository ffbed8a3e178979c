"""Annotations as established code has them: wrong, incomplete, or in a cycle of imports."""

import importlib
import sys
from dataclasses import dataclass
from datetime import date
from uuid import UUID, uuid4

import pytest
from django.utils.functional import lazy

from timeball.client import App, InvalidArguments, InvalidRequest, Worker, Workflow, task
from timeball.client.testing import VirtualCluster
from timeball.client.values import unchecked

DAY = date(2026, 1, 2)


@dataclass
class Item:
    count: int


class Model:
    pass


@pytest.fixture(autouse=True)
def nothing_logged(monkeypatch):
    monkeypatch.setattr(unchecked, "_logged", set())


def showing(annotation, **options):
    def show(value, item: Item = None) -> str:
        return repr((value, item))

    show.__annotations__["value"] = annotation
    return App("moving", **options).task(show)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str, 7),
        (str, uuid4()),
        (UUID, str(uuid4())),
        (list[int], ("a", DAY)),
        (Item, {"count": 1}),
        (int, None),
        (Model, 7),
        ("OnlyForTypeCheckers", 7),
    ],
    ids=lambda each: type(each).__name__,
)
def test_warning_app_sends_a_plain_value_as_it_is_and_logs_once(
    annotation, value, timeball_immediate, caplog
):
    with pytest.raises((InvalidRequest, TypeError)):
        showing(annotation).enqueue(value)
    show = showing(annotation, check_arguments="warn")
    for _ in range(2):
        assert show.enqueue(value, Item(2)).result() == repr((value, Item(2)))
    [line] = caplog.messages
    assert "show" in line
    assert 'check_arguments="warn"' in line


def test_each_calling_line_is_logged_without_sensitive_values(timeball_recording, caplog):
    show = showing(str, check_arguments="warn", sensitive=["value"])
    show.enqueue(4242424242)
    show.enqueue(4242424242)
    assert [each.partition(":")[0] for each in caplog.messages] == [__file__] * 2
    assert "4242" not in caplog.text


def test_warning_app_still_refuses_what_cannot_arrive():
    show = showing(str, check_arguments="warn")
    with pytest.raises(InvalidRequest, match=r"show\.value"):
        show.envelope(Item(1))
    with pytest.raises(InvalidArguments, match=r"show\.item"):  # it may be of an older class
        show.arguments({"value": "a", "item": {"number": 1}})
    with pytest.raises(ValueError, match='takes "strict" or "warn"'):
        showing(str, check_arguments=False)


def test_workers_run_what_only_one_side_has_let_pass():
    warning, strict = showing(str, check_arguments="warn"), showing(str)
    call = warning.envelope(7)
    assert strict.arguments(call.args, call.types) == warning.arguments(call.args) == {"value": 7}
    with pytest.raises(InvalidArguments):
        strict.arguments(call.args)


def test_warning_app_passes_on_a_result_that_does_not_fit(timeball_immediate):
    app = App("moving", check_arguments="warn")

    @app.task
    def find(found) -> int:
        return found

    @app.task
    def show(value: str) -> str:
        return repr(value)

    for value in ("a", None, ("b", DAY)):
        assert find.enqueue(value).result() == value
        assert Workflow(show.step(find.step(value).output)).enqueue().result() == repr(value)


async def test_default_of_none_allows_none():
    @task
    async def tag(names: list[str] = None, item: Item = None) -> str:  # noqa: RUF013
        return repr((names, item))

    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[tag]):
        assert await (await tag.submit(client, None, None)).result() == "(None, None)"
        called = await client.enqueue_task("tag", {"names": None})
        assert await tag.result(client, called.execution_id) == "(None, None)"


def test_lazy_text_arrives_as_a_string(timeball_immediate):
    text = lazy(str.upper, str)("hi")

    @task
    def greet(subject: str, lines: list[str], extra) -> dict[str, str]:
        return {repr((subject, lines, extra)): text}

    assert greet.enqueue(text, [text], {"a": text}).result() == {
        "('HI', ['HI'], {'a': 'HI'})": "HI"
    }
    with pytest.raises(InvalidRequest, match="cannot be sent"):
        greet.enqueue("a", [], lazy(list, list)("ab"))


MODELS = """
from dataclasses import dataclass
import cyclic_tasks

@dataclass
class Order:
    number: int
"""
TASKS = """
from dataclasses import dataclass
import cyclic_models
from timeball import task

@task
async def ship(order: {0}cyclic_models.Order{0}, *boxes: {0}Box{0}) -> {0}cyclic_models.Order{0}:
    return cyclic_models.Order(order.number + boxes[0].size)

@dataclass
class Box:
    size: int
"""


@pytest.mark.parametrize(
    "source",
    [
        "from __future__ import annotations" + TASKS.format(""),
        TASKS.format(""),
    ],
    ids=["future", "default"],
)
def test_annotation_of_an_unfinished_import_is_resolved_at_first_use(
    source, tmp_path, monkeypatch, request, timeball_immediate
):
    monkeypatch.syspath_prepend(tmp_path)
    for name, text in {"cyclic_models": MODELS, "cyclic_tasks": source}.items():
        (tmp_path / f"{name}.py").write_text(text)
        request.addfinalizer(lambda name=name: sys.modules.pop(name, None))
    models = importlib.import_module("cyclic_models")
    tasks = models.cyclic_tasks
    assert tasks.ship.enqueue(models.Order(1), tasks.Box(2)).result() == models.Order(3)
    timeball_immediate.assert_enqueued(tasks.ship, models.Order(1))


async def test_worker_refuses_an_annotation_that_is_never_resolved():
    async with VirtualCluster() as cluster:
        with pytest.raises(TypeError, match="cannot resolve 'Missing'"):
            Worker(cluster.client(), tasks=[showing("Missing")])
