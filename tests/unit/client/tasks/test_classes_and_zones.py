"""A value keeps its class and its time zone wherever it is stored, and no stored hash changes."""

import enum
import itertools
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from support.archive.history_nodes import history_nodes  # noqa: F401
from support.raft_harness import virtual
from timeball.client import App, Every, Workflow, current_execution, task
from timeball.client.tasks.arguments import InvalidArguments
from timeball.client.tasks.declared_job import _equivalents, declared_job
from timeball.client.testing import RecordingCluster
from timeball.client.values.earlier_messages import as_hashed
from timeball.client.values.value_types import ValueType, decode_message, encode_message

BERLIN = ZoneInfo("Europe/Berlin")
NINE = datetime(2030, 3, 30, 9, tzinfo=BERLIN)
"""The day before the clocks change."""
AS_OFFSET = NINE.replace(tzinfo=timezone(timedelta(hours=1)))


@dataclass
class Approved:
    by: Any


@dataclass
class Rejected:
    by: Any


class Yes(pydantic.BaseModel):
    by: Any


class No(pydantic.BaseModel):
    by: Any


class Light(enum.Enum):
    RED = "red"


class Wine(enum.Enum):
    RED = "red"


class Review(TypedDict):
    note: str
    verdict: Approved | Rejected


class Booking(pydantic.BaseModel):
    at: datetime


class Visit(msgspec.Struct, frozen=True):
    at: datetime


class Slot:
    def __init__(self, at):
        self.at = at

    def __repr__(self):
        return f"Slot({self.at!r})"


App("slots").codec(Slot, lambda slot: [slot.at], lambda items: Slot(*items))


def travelled(value, annotation=None):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(encode_message(value, annotation)))


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ([Rejected("bob")], list[Approved | Rejected]),
        ([No(by="bob"), Yes(by="ann")], Sequence[Yes | No]),
        ([Wine.RED], list[Light | Wine]),
        ({"bob": Rejected(Decimal(1))}, dict[str, Approved | Rejected] | None),
        ([[Rejected("bob")], [], [Approved("ann"), None]], list[list[Approved | Rejected | None]]),
        ({"note": "late", "verdict": Rejected("bob")}, Review),
        ([Rejected(Decimal(1))], list[Rejected | None]),
        ([No(by=(1, 2))], list[No | None]),
    ],
    ids=str,
)
def test_a_message_keeps_its_classes_under_a_wider_type(value, kind):
    assert repr(decode_message(ValueType(kind), travelled(value))) == repr(value)


def test_a_record_keeps_its_class_after_its_module_has_moved():
    moved = dataclass(type("Rejected", (), {"__annotations__": {"by": Any}, "__module__": "old"}))
    kind = ValueType(Approved | Rejected)
    assert decode_message(kind, travelled(moved(Decimal(1)))) == Rejected(Decimal(1))


def test_a_senders_hint_does_not_override_the_receivers_annotation():
    class Named(TypedDict):
        by: str

    assert decode_message(ValueType(list[Named]), travelled([Rejected(Decimal(1))])) == [
        {"by": "1"}
    ]


@pytest.mark.parametrize("form", [lambda message: message, as_hashed], ids=["new", "0.25"])
def test_every_order_of_classes_with_equal_fields_arrives(form):
    kind = ValueType(list[Approved | Rejected | Yes | No])
    for classes in itertools.product([Approved, Rejected, Yes, No], repeat=3):
        value = [cls(by=Decimal(1)) for cls in classes]
        assert repr(decode_message(kind, form(travelled(value)))) == repr(value)


def test_a_step_gets_its_parents_classes_under_a_union_in_another_order():
    @task
    def review() -> list[Rejected | Approved]:
        return [Rejected("bob"), Approved("ann")]

    @task
    def report(verdicts: list[Approved | Rejected]) -> str:
        return repr(verdicts)

    with RecordingCluster([review, report]) as cluster:
        flow = Workflow(report.step(review.step().output)).enqueue()
        cluster.run_due()
        assert flow.result() == repr(review())


ZONED = [
    (datetime, NINE),
    (Any, {"at": (NINE,), "naive": datetime(2030, 1, 1)}),
    (list[datetime], [NINE, AS_OFFSET, NINE.astimezone(ZoneInfo("Europe/Paris"))]),
    (list[datetime], [NINE.astimezone(UTC), NINE.astimezone(ZoneInfo("Europe/London"))]),
    (set[datetime], {NINE}),
    (dict[datetime, int], {NINE: 1}),
    (datetime, datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)),
    (datetime, datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN)),  # the clocks skip it
    (time, time(9, tzinfo=BERLIN)),
    (Approved, Approved(NINE)),
    (Booking, Booking(at=NINE)),
    (Visit | None, Visit(NINE)),
    (Slot, Slot(NINE)),
]


@pytest.mark.parametrize(("kind", "value"), ZONED, ids=str)
def test_a_zone_is_kept_in_every_place(kind, value):
    seen = {}

    def echo(given):
        return given

    def note(given, place):
        seen[place] = given

    def noted_as_other(given, place):
        seen[place] = given

    def durable(given):
        run = current_execution()
        seen["argument"] = given
        seen["checkpoint"] = run.sync.checkpoint("step", echo, given)
        seen["child"] = run.sync.call("child", echoing.step(given))
        seen["message"] = run.sync.receive("value", kind)
        run.write("items", given, value_type=kind)
        return given

    echo.__annotations__ = durable.__annotations__ = {"given": kind, "return": kind}
    note.__annotations__ = {"given": kind}
    noted_as_other.__annotations__ = {"given": Annotated[kind, "other"]}
    tasks = echoing, noting, other, whole = list(map(task, (echo, note, noted_as_other, durable)))
    with RecordingCluster(tasks) as cluster:
        job = whole.enqueue(value)
        first = echoing.step(value)
        Workflow(noting.step(first.output, "step"), other.step(first.output, "other")).enqueue()
        cluster.run_due()
        job.send_message("value", value, value_type=kind)
        cluster.run_due()
        seen["result"] = job.result()
        (seen["item"],) = job.stream("items", kind)
        seen["schedule"] = whole.put_schedule("s", Every(timedelta(days=1)), value)
        seen["schedule"] = whole.get_schedule("s").args["given"]
    assert len(seen) == 9
    assert {place: repr(each) for place, each in seen.items()} == dict.fromkeys(seen, repr(value))


@task
def remind(at: Any) -> None: ...


@given(st.lists(st.datetimes(datetime(1990, 1, 1), datetime(2090, 1, 1), timezones=st.timezones())))
def test_any_datetimes_keep_their_zones(moments):
    arrived = remind._arguments_in(msgspec.to_builtins(remind.envelope(moments)))["at"]
    assert [(str(x), x.tzinfo.key) for x in arrived] == [(str(x), x.tzinfo.key) for x in moments]


def test_other_readers_and_hashes_see_only_the_offset():
    zoned = remind.envelope(NINE)
    assert replace(zoned, headers={}) == remind.envelope(AS_OFFSET)
    assert zoned.args == {"at": "2030-03-30T09:00:00+01:00"}
    assert as_hashed(travelled(NINE)) == travelled(AS_OFFSET)

    options = {"schedule": Every(timedelta(days=1))}
    earlier = declared_job("tasks", remind.envelope(AS_OFFSET), options)
    forms = _equivalents(declared_job("tasks", zoned, options), remind.arguments)
    assert earlier.fingerprint in [each.fingerprint for each in forms]


@virtual
async def test_a_keyed_call_that_was_stored_without_its_zone_is_a_duplicate(history_nodes):  # noqa: F811
    client = await history_nodes().ready()
    keyed = remind.with_options(idempotency_key="key")
    first = await keyed.submit(client, AS_OFFSET)
    assert (await keyed.submit(client, NINE)).job_id == first.job_id


def test_an_edited_argument_keeps_its_own_offset_and_an_unknown_zone_is_named():
    payload = msgspec.to_builtins(remind.envelope(NINE))
    summer = "2030-07-01T09:00:00+01:00"
    assert remind._arguments_in(payload | {"args": {"at": summer}})["at"].isoformat() == summer
    headers = {"timeball-zones": '{"at": {"+0100": ["Mars/Olympus"]}}'}
    with pytest.raises(InvalidArguments, match="Mars/Olympus"):
        remind._arguments_in(payload | {"headers": headers})


@dataclass
class Meeting:
    at: datetime

    def __post_init__(self):
        self._lock = threading.Lock()


class Agenda(pydantic.BaseModel, frozen=True):
    days: dict[datetime, frozenset[datetime]]
    _client = pydantic.PrivateAttr(default_factory=lambda: Meeting(NINE))


def test_a_record_keeps_its_zones_although_it_cannot_be_copied():
    @task(name="meet")
    def meet(meetings: list[Meeting], agenda: Agenda) -> list[str]:
        [(day, [start])] = agenda.days.items()
        return [str(each.tzinfo) for each in (meetings[0].at, day, start)]

    with RecordingCluster(tasks=[meet]) as cluster:
        job = meet.enqueue([Meeting(NINE)], Agenda(days={NINE: {NINE}}))
        cluster.run_until_idle()
        assert job.result() == ["Europe/Berlin"] * 3


def test_only_its_codec_creates_an_object_beside_a_zone_or_with_one():
    class Currency:
        pass

    class Calendar:
        def __init__(self, start):
            self.start = start
            self.lock = threading.Lock()

    euro = Currency()
    shop = App("zones-and-codecs")
    shop.codec(Currency, lambda _: "EUR", lambda _: euro)
    shop.codec(Calendar, lambda calendar: calendar.start, Calendar)

    @shop.task(name="check")
    def check(first: tuple[datetime, Currency], second: Calendar) -> list[bool]:
        return [first[0].tzinfo is BERLIN, first[1] is euro, second.start.tzinfo is BERLIN]

    with RecordingCluster(tasks=shop) as cluster:
        job = check.enqueue((NINE, euro), Calendar(NINE))
        cluster.run_due()
        assert job.result() == [True, True, True]
