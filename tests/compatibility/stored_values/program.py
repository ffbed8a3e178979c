"""An application with each kind of annotation that the manual shows. It must run on Python 3.11."""

# ruff: noqa: UP006, UP007, UP035, UP045 (Python 3.11 spells these forms otherwise than `X | None`)

import enum
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, List, Literal, NamedTuple, Optional, TypedDict, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy as np
import pydantic
from numpy.typing import NDArray

from timeball import App, Retry, Workflow, current_execution

app = App("values", retry=Retry(max_attempts=1))
EFFECTS = []
"""What the steps of this process have done."""


@dataclass
class Line:
    price: Any


@dataclass
class Approved:
    by: str


@dataclass
class Rejected:
    by: str


class Model(pydantic.BaseModel):
    price: Any
    note: str = ""


class Struct(msgspec.Struct):
    price: Any


class Color(enum.Enum):
    RED = "red"


class Status(enum.StrEnum):
    PAID = "paid"


class Row(TypedDict):
    line: Line


class Point(NamedTuple):
    x: Any


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __repr__(self):
        return f"Money({self.cents})"


app.codec(Money, lambda money: (money.cents,), lambda single: Money(*single))

PRICE = Decimal("1.50")
LINE = Line(PRICE)
STANDARD = [b"\xff", (1,), {2}, frozenset({3}), UUID(int=4), PRICE, Path("a"), ZoneInfo("UTC")]
TIMES = [datetime(2030, 1, 2, 3, tzinfo=UTC), date(2030, 1, 2), timedelta(days=1)]
CASES = {
    "scalars": (tuple[str, int, float, Line], ("a", 1, 2.5, LINE)),
    "any": (Any, [*STANDARD, *TIMES, Money(5)]),
    "dataclass": (Line, LINE),
    "model": (Model, Model(price=PRICE)),
    "struct": (Struct, Struct(PRICE)),
    "enum": (list[Optional[Color]], [Color.RED, None]),
    "str_enum": (Status, Status.PAID),
    "typed_dict": (Optional[Row], {"line": LINE}),
    "named_tuple": (list[Optional[Point]], [Point(PRICE)]),
    "counter": (Counter[str], Counter("aab")),
    "int_keys": (dict[int, Optional[Line]], {1: LINE, 2: None}),
    "iterable": (Iterable[Optional[Line]], [LINE]),
    "sequence": (Sequence[Optional[Model]], [Model(price=PRICE), None]),
    "optional": (list[Optional[Line]], [LINE, None]),
    "bars": (list[Struct | None], [Struct(PRICE), None]),
    "both_spellings": (dict[str, list[Optional[Line]] | None], {"a": [LINE, None]}),
    "typing_list": (List[Optional[List[Line]]], [[LINE]]),
    "union": (list[Union[Line, int, None]], [1, LINE, None]),
    "equal_fields": (list[Union[Approved, Rejected]], [Rejected("bob"), Approved("ann")]),
    "literal": (tuple[Optional[Literal["a"]], Line], ("a", LINE)),
    "constraint": (tuple[Optional[pydantic.PositiveInt], Line], (1, LINE)),
    "bound": (tuple[Optional[Annotated[int, msgspec.Meta(gt=0)]], Line], (1, LINE)),
    "url": (tuple[Optional[pydantic.HttpUrl], Line], (pydantic.HttpUrl("https://a.test"), LINE)),
    "path": (tuple[Optional[Path], Line], (Path("a"), LINE)),
    "array": (tuple[Optional[np.ndarray], Line], (np.arange(2, dtype="int8"), LINE)),
    "typed_array": (tuple[NDArray[np.float64], Line], (np.zeros(2), LINE)),
    "codec": (tuple[Optional[Money], Line], (Money(5), LINE)),
}
"""Each annotation with a value. `PRICE` needs a type hint, which is relative to the annotation."""


@app.task
async def inbox() -> None:
    await current_execution().receive("never")


@app.task
async def gate() -> None:
    await current_execution().receive("open")


class Case:
    """The tasks that store one value in every place."""

    def __init__(self, name, kind, value):
        self.kind = kind
        self.value = value

        async def echo(given):
            EFFECTS.append(name)
            return given

        async def durable(given, inbox_id):
            run = current_execution()
            found = [given, await run.checkpoint("step", echo, given)]
            found.append(await run.call("child", self.echo.step(given)))
            await run.client.send_message(inbox_id, name, given, value_type=kind)
            run.write("items", given, value_type=kind)
            found.append(await run.receive("read", kind))
            await run.receive("go")
            found.append(await run.receive("unread", kind))
            return list(map(repr, found))

        async def last(given, _opened):
            return repr(given)

        echo.__annotations__ = {"given": kind, "return": kind}
        durable.__annotations__ = {"given": kind, "inbox_id": str}
        # An annotation that differs from the parent's makes the step store the parent's type.
        last.__annotations__ = {"given": Annotated[kind, "another annotation"]}
        self.echo = app.task(name=f"{name}.echo")(echo)
        self.durable = app.task(name=f"{name}.durable")(durable)
        self.last = app.task(name=f"{name}.last")(last)

    def workflow(self, opened):
        return self.last.step(self.echo.step(self.value).output, opened.output)


TASKS = {name: Case(name, *case) for name, case in CASES.items()}
GATE = gate.step()
LAST_STEPS = [case.workflow(GATE) for case in TASKS.values()]
WORKFLOW = Workflow(LAST_STEPS)
