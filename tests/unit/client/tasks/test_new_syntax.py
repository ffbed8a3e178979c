"""Annotations with `type` statements, type parameters and deferred evaluation."""

import sys
import types

import pytest

from timeball.client import InvalidRequest, Worker
from timeball.client.testing import VirtualCluster

PETS = """
from dataclasses import dataclass
from datetime import date
from pydantic import BaseModel, PositiveInt
from timeball.client import task

class Cat(BaseModel):
    name: str

class Dog(BaseModel):
    name: str

@dataclass
class Box[T]:
    item: T

type Pet = Cat | Dog
type Json = dict[str, Json] | list[Json] | int | None
type Tree[T] = list[Tree[T]] | T
type Counts[K, V] = tuple[V, dict[str, K]]
type Amount = PositiveInt

@task
async def pets(value: list[Pet | None]) -> list[Pet | None]:
    return value

@task
async def document(value: Json) -> Json:
    return value

@task
async def tree(value: Tree[date]) -> Tree[date]:
    return value

@task
async def counts(value: Counts[date, Amount]) -> Counts[date, Amount]:
    return value

@task
async def first[T](value: list[T]) -> list[T]:
    return value

@task
async def bounded[T: Cat](value: T) -> T:
    return value

@task
async def boxed(value: Box[Pet]) -> Box[Pet]:
    return value

DAY = date(2030, 1, 2)
CALLS = [
    (pets, [Dog(name="a"), None, Cat(name="b")]),
    (document, {"a": [1, {"b": None}]}),
    (tree, [DAY, [[DAY]]]),
    (counts, (1, {"a": DAY})),
    (first, [(1, DAY)]),
    (bounded, Cat(name="a")),
    (boxed, Box(Dog(name="a"))),
]
"""

LATER = """
from dataclasses import dataclass
from timeball.client import task

@task
async def receipts(count: int) -> list[Receipt]:
    return [Receipt(count)]

@dataclass
class Receipt:
    count: int
"""


@pytest.fixture
def define(monkeypatch):
    def define(source):
        module = types.ModuleType("new_syntax")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(source, vars(module))
        return module

    return define


async def run(chosen, value):
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[chosen]):
        return await (await chosen.submit(client, value)).result()


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
async def test_task_signatures_support_type_aliases_and_type_parameters(define, header):
    module = define(header + PETS)
    for chosen, value in module.CALLS:
        assert await run(chosen, value) == value
    with pytest.raises(InvalidRequest, match="greater than 0"):
        module.counts.envelope((0, {}))


async def test_task_return_type_may_be_a_forward_reference(define):
    module = define(LATER)
    assert await run(module.receipts, 2) == [module.Receipt(2)]


def test_unresolvable_parameter_type_is_named_in_the_error(define):
    module = define(LATER.replace("(count: int)", "(count: Missing)"))
    with pytest.raises(TypeError, match="'count' of task 'receipts': cannot resolve 'Missing'"):
        module.receipts.envelope(1)


ONLY_FOR_TYPES = """
from typing import TYPE_CHECKING
from timeball.client import App, on_startup

if TYPE_CHECKING:
    from collections.abc import Iterator
    from timeball import TaskRun

app = App("shop")
account = app.limit("account", max_concurrency=1)
seen = []

def domain(email: str) -> Iterator[str] | str:
    return email.split("@")[1]

@app.task(limits=[account.per(domain)])
def greet(email: str) -> None: ...

@app.after_run
def note(run: TaskRun) -> None:
    seen.append("ran")

@on_startup
def connect() -> Iterator[None]:
    yield
"""


async def test_hooks_and_keys_may_have_types_that_only_a_type_checker_imports(define):
    module = define(ONLY_FOR_TYPES)
    await run(module.greet, "ada@example.com")
    assert module.seen == ["ran"]
