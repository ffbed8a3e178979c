"""`frozendict`, `sentinel` and the new forms of `TypedDict` are values like the older types."""

import sys
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any, Never, NotRequired, ReadOnly, TypedDict
from zoneinfo import ZoneInfo

import numpy as np
import pydantic
import pytest

from timeball.client import App, InvalidRequest, current_execution
from timeball.client.testing import RecordingCluster
from timeball.client.values import hashes, record_defaults
from timeball.client.values.plain import add_tags
from timeball.client.values.value_types import ValueType, decode_message, encode_message

MISSING = sentinel("MISSING")
ALL = sentinel("ALL")
DAY = date(2030, 1, 2)
HOUR = timedelta(hours=1)


@dataclass
class Yes:
    by: str


@dataclass
class No:
    by: str


@dataclass
class Patch:
    name: str | MISSING | None = MISSING
    tags: frozendict[str, Any] = field(default_factory=frozendict)


class Counts(TypedDict, extra_items=int):
    name: str


class MoreCounts(Counts):
    total: "NotRequired[int]"


class Extras[T](TypedDict, extra_items=ReadOnly[T]):
    name: str


class Tree(TypedDict, extra_items="Tree"):
    day: date


class Closed(TypedDict, closed=True):
    name: str


class WithoutExtras(TypedDict, extra_items=Never):
    name: str


class Fixed(TypedDict):
    day: ReadOnly[date]
    note: ReadOnly[NotRequired[Any]]


class Blob(TypedDict):
    data: ReadOnly[bytes]


VALUES = [
    (frozendict[int, str], frozendict({1: "a"})),
    (frozendict[str, Any], frozendict(day=DAY, pair=(1, {Decimal("1.0")}))),
    (frozendict[str, Any], frozendict({"\ud800": DAY})),
    (frozendict[int, Any], frozendict({7: DAY})),
    (frozendict[str, datetime], frozendict(at=datetime(2030, 1, 2, tzinfo=ZoneInfo("Asia/Tokyo")))),
    (frozendict[str, Yes | No], frozendict(one=No("ann"), two=Yes("bob"))),
    (frozendict[str, pydantic.PositiveInt], frozendict(one=1)),
    (Any, {frozendict(day=DAY)}),
    (Patch, Patch(tags=frozendict(day=DAY))),
    (Counts, {"name": "a", "more": 1}),
    (MoreCounts, {"name": "a", "more": 1}),
    (Extras[date], {"name": "a", "more": DAY}),
    (Extras[Yes | No], {"name": "a", "more": No("ann")}),
    (Tree, {"day": DAY, "left": {"day": DAY}}),
    (Closed, {"name": "a"}),
    (Fixed, {"day": DAY}),
    (Fixed, {"day": DAY, "note": b"\xff"}),
    (str | MISSING | None, MISSING),
    (str | MISSING | None, "MISSING"),
    (dict[str, str] | ALL | MISSING, MISSING),
    (list[pydantic.HttpUrl | ALL], [ALL, pydantic.HttpUrl("https://example.com")]),
]


@pytest.fixture
def cluster():
    with RecordingCluster(raise_errors=False, check_replays=False) as cluster:
        yield cluster


def echo_of(kind):
    def echo(value):
        return value

    echo.__annotations__ = {"value": kind, "return": kind}
    return App("shop").task(echo, name="echo")


@pytest.mark.parametrize(("kind", "value"), VALUES, ids=ascii)
def test_a_value_arrives_as_an_argument_a_result_a_checkpoint_and_a_message(cluster, kind, value):
    echo = echo_of(kind)
    seen = []

    def work():
        run = current_execution().sync
        stored = run.checkpoint("echo", echo.function, value)
        seen.extend([run.receive("message", kind), stored])

    job = echo.enqueue(value)
    waiting = App("other").task(work, name="work").enqueue()
    cluster.run_due()
    waiting.send_message("message", value, value_type=kind)
    cluster.run_due()
    assert list(map(ascii, [job.result(), *seen])) == [ascii(value)] * 3


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Counts, {"name": "a", "more": 1}),
        (frozendict[str, Yes | No], frozendict(one=No("ann"))),
        (str | MISSING, MISSING),
    ],
)
def test_a_message_arrives_whole_if_its_sender_names_no_type(kind, value):
    sent = ValueType(Any).encode(encode_message(value), "value")
    assert repr(decode_message(ValueType(kind), sent)) == repr(value)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Counts, {"name": "a", "more": "one"}),
        (MoreCounts, {"more": 1}),
        (Closed, {"name": "a", "more": 1}),
        (WithoutExtras, {"name": "a", "more": 1}),
        (Any, MISSING),
        (str | MISSING, ALL),
        (dict[str, str] | MISSING, {"$sentinel": "MISSING"}),
        (Any, frozendict({1: "a"})),
    ],
)
def test_a_value_that_would_not_arrive_is_refused(cluster, kind, value):
    with pytest.raises(InvalidRequest):
        echo_of(kind).enqueue(value)


def test_a_sentinel_is_a_default(cluster):
    @App("shop").task
    def rename(name: str | MISSING | None = MISSING) -> str:
        return repr(name)

    jobs = [rename.enqueue(), rename.enqueue(MISSING), rename.enqueue(None)]
    cluster.run_due()
    assert [job.result() for job in jobs] == ["MISSING", "MISSING", "None"]


def test_read_only_items_need_no_pydantic(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert ValueType(Fixed).decode({"day": "2030-01-02"}) == {"day": DAY}


def test_the_forms_of_release_0_25_stay():
    assert encode_message(frozendict(a=1)) == {"a": 1}
    assert ValueType(frozendict[str, int]).key == "91cc09c7e8a0"
    with pytest.warns(UserWarning, match="ReadOnly"):  # Pydantic's
        blob = ValueType(Blob)
    assert blob.encode({"data": b"abcd"}, "value") == {"data": "abcd"}
    assert blob.decode({"data": "abcd"}) == {"data": b"abcd"}


@pytest.mark.filterwarnings("ignore:.*ReadOnly")  # Pydantic's
@pytest.mark.parametrize(
    ("tagged", "note"),
    [(["bytes", "/wA="], b"\xff\x00"), (add_tags(np.arange(3))["$typed"], np.arange(3))],
)
def test_the_tags_that_release_0_25_has_stored_are_read(tagged, note):
    stored = {"day": "2030-01-02", "note": {"$typed": tagged}}
    sent = {"day": DAY, "note": note}
    assert repr(ValueType(Fixed).decode(stored)) == repr(sent)
    assert repr(ValueType(list[Fixed]).decode([stored])) == repr([sent])


def replayed(cluster, first, second, deploy=lambda: None):
    """Return the state of a run whose step gets another argument in the replay."""
    given = [first]

    def work():
        run = current_execution().sync
        run.checkpoint("charge", lambda order: 1, given[0])
        run.sleep("later", HOUR)

    job = App("shop").task(work, name="work").enqueue()
    cluster.run_due()
    given[0] = second
    deploy()
    cluster.advance(hours=2)
    return job.state()


@pytest.mark.parametrize(
    ("first", "second", "state"),
    [
        (frozendict(order=7), frozendict(order=8), "parked"),
        ([frozendict(order=7)], [frozendict(order=8)], "parked"),
        (MISSING, ALL, "parked"),
        (frozendict(order=7, by="ann"), frozendict(by="ann", order=7), "succeeded"),
        ({"order": 7}, frozendict(order=7), "succeeded"),
    ],
)
def test_a_replay_compares_the_new_types(cluster, first, second, state):
    assert replayed(cluster, first, second) == state


@pytest.mark.parametrize("value", [frozendict(order=7), MISSING])
@pytest.mark.parametrize("is_upgrade", [True, False])
def test_a_run_passes_between_this_release_and_0_25(cluster, monkeypatch, value, is_upgrade):
    describe = hashes._describe_one

    def left_out(part, *others):
        return "?" if isinstance(part, frozendict | sentinel) else describe(part, *others)

    def as_released():
        monkeypatch.setattr(hashes, "_describe_one", left_out)
        monkeypatch.setattr(record_defaults, "_NEW_TYPES", ())

    if is_upgrade:
        as_released()
    deploy = monkeypatch.undo if is_upgrade else as_released
    assert replayed(cluster, [1, value], [1, value], deploy) == "succeeded"


def test_a_replay_has_what_a_step_has_changed_within_a_frozendict(cluster):
    def work():
        run = current_execution().sync
        order = frozendict(lines=[100])
        run.checkpoint("discount", lambda order: order["lines"].append(-20), order)
        current_execution().progress(frozendict(step=1))
        run.sleep("later", HOUR)
        return sum(order["lines"])

    job = App("shop").task(work, name="work").enqueue()
    cluster.advance(hours=2)
    assert job.result() == 80
