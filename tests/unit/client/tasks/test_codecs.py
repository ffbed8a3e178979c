"""Classes with a codec, Pydantic's types and numpy's values, in every place that holds a value."""

import enum
import re
import sqlite3
import subprocess
import sys
import threading
import types
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address
from typing import Annotated, Any, NamedTuple, NotRequired, TypedDict

import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, HttpUrl, PlainSerializer, PlainValidator
from pydantic_ai import Agent
from pydantic_ai import messages as ai
from pydantic_ai.models.test import TestModel as ScriptedModel

from support.tasks import coded
from timeball import App, current_execution
from timeball.client import (
    InvalidArguments,
    InvalidRequest,
    Outbox,
    Retry,
    TaskFailed,
    Worker,
    Workflow,
)
from timeball.client.testing import ImmediateCluster, VirtualCluster

PNG = b"\x89PNG\r\n\x1a\n\xff\xfe"
HALF = "half \ud83d of an emoji"
app = App("codecs", retry=Retry(max_attempts=1))


class Money:
    """It has no `==`, and cannot be pickled."""

    def __init__(self, amount, currency="EUR"):
        self.amount, self.currency, self.lock = Decimal(amount), currency, threading.Lock()

    def __repr__(self):
        return f"Money({self.amount!r}, {self.currency!r})"


class Coin(Money):
    pass


class Wallet:
    def __init__(self, content):
        self.content = content

    def __repr__(self):
        return f"Wallet({self.content!r})"


@dataclass(frozen=True)
class Point:
    """msgspec would encode it without asking for its codec."""

    x: int
    lock: Any = field(default_factory=threading.Lock, compare=False, repr=False)


class Weather(BaseModel):
    day: date


@dataclass
class Lossy:
    kept: int
    lost: int = 0


class Unknown:
    pass


app.codec(Money, lambda money: (money.amount, money.currency), lambda pair: Money(*pair))
app.codec(Wallet, lambda wallet: wallet.content, Wallet)
app.codec(Point, lambda point: f"x={point.x}", lambda text: Point(int(text[2:])))
app.codec(Weather, Weather.model_dump_json, Weather.model_validate_json)
app.codec(Lossy, lambda lossy: lossy.kept, Lossy)


class Celsius:
    def __init__(self, degrees):
        self.degrees = degrees

    def __repr__(self):
        return f"Celsius({self.degrees})"


Temperature = Annotated[
    Celsius,
    PlainValidator(lambda given: given if isinstance(given, Celsius) else Celsius(given)),
    PlainSerializer(lambda celsius: celsius.degrees),
]
Listed = Annotated[np.ndarray, PlainValidator(np.asarray), PlainSerializer(np.ndarray.tolist)]


class Colour(enum.Enum):
    RED = "red"


class Picture(BaseModel):
    model_config = ConfigDict(strict=True)

    data: bytes
    taken: date = date(2030, 1, 2)
    colour: Colour = Colour.RED
    size: tuple[int, int] = (1, 2)
    layers: dict[int, bytes] = {1: PNG}


class Embedding(BaseModel):
    vector: Listed


class Loose(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)

    price: Money | None = None
    array: np.ndarray | None = None
    anything: Any = None


class Site(msgspec.Struct, rename="upper"):
    url: HttpUrl
    place: Point
    price: Money


class Row(TypedDict):
    url: NotRequired[HttpUrl]
    price: Money


class Pair(NamedTuple):
    listed: list[float]
    array: np.ndarray


@dataclass
class Conversation:
    messages: list[ai.ModelMessage]
    embedding: np.ndarray


def conversation(*returned):
    now = {"timestamp": datetime(2030, 1, 2, tzinfo=UTC)}
    image = ai.BinaryContent(PNG, media_type="image/png")
    return [
        ai.ModelRequest([ai.UserPromptPart(["hi", image, ai.ImageUrl("http://a/b.png")], **now)]),
        ai.ModelResponse([ai.TextPart("a"), ai.ToolCallPart("t", {"a": 1}, "call")], **now),
        ai.ModelRequest([ai.ToolReturnPart("t", each, "call", **now) for each in returned]),
    ]


def define(name, function, **annotations):
    function.__annotations__ = annotations
    return App("codecs", retry=Retry(max_attempts=1)).task(name=name)(function)


async def everywhere(annotation, value):
    """Return what arrives in each place."""
    arrived = {}

    async def give():
        return value

    async def take(place, value):
        arrived[place] = value

    async def durable():
        run = current_execution()
        arrived["checkpoint"] = await run.checkpoint("give", give)
        arrived["message"] = await run.receive("message", annotation)
        arrived["child"] = await run.call("child", giver.step())
        if (restarted := run.restart_value(annotation, ...)) is ...:
            run.restart(value, value_type=annotation)
        arrived["restart"] = restarted
        run.write("items", value, value_type=annotation)

    giver = define("give", give, **{"return": annotation})
    taker, parent = define("take", take, value=annotation), define("durable", durable)
    tasks = [giver, taker, parent]
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=tasks):
        arrived["result"] = await (await giver.submit(client)).result()
        await (await taker.submit(client, "argument", value)).result()
        await (await Workflow(taker.step("output", giver.step().output)).submit(client)).result()
        job = await parent.submit(client)
        for _ in range(2):
            await job.send_message("message", value, value_type=annotation)
        await job.result()
        [arrived["item"]] = [each async for each in job.stream("items", annotation)]
    assert len(arrived) == 8
    return arrived


def described(value):
    return re.sub(r"TzInfo\(\w+\)", "datetime.timezone.utc", repr(value))


def short(parameter):
    return re.sub(r"0x\w+|[\w.]+\.(?=[A-Za-z])", "", ascii(parameter))[:40]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Money, Money("1.10")),
        (Any, {"deep": [(Money(1), Point(2), Wallet({"in": [Money(3), PNG]}))]}),
        (list[Money | Point | str | None], [Point(1), "x=2", Money(3), None]),
        (dict[Point, Wallet], {Point(1): Wallet(PNG)}),
        (Site, Site(HttpUrl("http://a/b"), Point(1), Money(2))),
        (Row, {"url": HttpUrl("http://a/b"), "price": Money(2)}),
        (Loose, Loose(price=Money(1), array=np.eye(2, dtype="f4"), anything=[Money(2), PNG])),
        (Loose, Loose(anything={"text": b"abc", "place": Weather(day=date(2030, 1, 2))})),
        (Picture, Picture(data=PNG)),
        (list[Picture | Embedding], [Picture(data=PNG), Embedding(vector=np.ones(2, "f4"))]),
        (Temperature, Celsius(21.5)),
        (Iterable[Temperature], [Celsius(1)]),
        (tuple[IPv4Address, Fraction, complex], (IPv4Address("192.0.2.1"), Fraction(1, 3), 1j)),
        (tuple[deque[int], Counter[str]], (deque([1]), Counter("aab"))),
        (OrderedDict[str, re.Pattern[str]], OrderedDict(a=re.compile("b+"))),
        (pydantic.AwareDatetime, datetime(2030, 1, 2, tzinfo=UTC)),
        (np.ndarray, np.array([[1.5, np.nan], [np.inf, 0]], "f4").T),
        (NDArray[np.uint8] | None, np.zeros((0, 3), "u1")),
        (Any, [np.array(["a", "bc"]), np.array(1j), np.zeros(2, [("a", "i2"), ("b", "f8", 2)])]),
        (Any, [np.complex64(1j), np.datetime64("2030-01-02T00:00:00.000000001")]),
        (tuple[np.float32, np.bool_], (np.float32(0.1), np.True_)),
        (str, HALF),
        (dict[str, tuple[int, str]], {"a": (1, ""), HALF: (2, HALF)}),
        (pydantic.JsonValue, {"a": [1]}),
        (pydantic.Json[list[int]], [1]),
        (list[Temperature | Money], [Money(1), Celsius(2)]),
        (Any, {"tokens": [HALF, "\ufffd\udc00"], "pair": (1, Wallet(HALF))}),
        (Loose, Loose(anything=HALF)),
    ],
    ids=short,
)
async def test_a_value_arrives_equal_in_every_place(annotation, value):
    for place, arrived in (await everywhere(annotation, value)).items():
        assert described(arrived) == described(value), place


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (int, np.array([1, 3, 2]).argmax(), 1),
        (float, np.int8(2), 2.0),
        (dict[str, float], {"score": np.float32(0.5)}, {"score": 0.5}),
        (Any, [np.float64(1), np.True_, np.str_("a"), np.bytes_(b"b")], [1.0, True, "a", b"b"]),
        (dict[int, timedelta], {np.int64(1): np.timedelta64(2, "s")}, {1: timedelta(seconds=2)}),
        (date, np.datetime64("2030-01-02"), date(2030, 1, 2)),
        (list[float], np.array([0.5, 2], "f4"), [0.5, 2.0]),
        (Pair, Pair(np.ones(1), np.ones(1, "i1")), Pair([1.0], np.ones(1, "i1"))),
    ],
    ids=short,
)
async def test_a_numpy_value_arrives_as_the_annotated_type(annotation, value, expected):
    for place, arrived in (await everywhere(annotation, value)).items():
        assert repr(arrived) == repr(expected), place


@pytest.mark.parametrize(
    ("annotation", "values"),
    [
        (Wallet | str, ["hello", Wallet("hello")]),
        (Wallet | float, [3, 3.5, Wallet(3)]),
        (list[Wallet | date | str], [["2030-01-02", date(2030, 1, 2), Wallet("a")]]),
        (list[Wallet] | list[str], [["a"], [Wallet("a")]]),
        (Wallet | tuple[int, int] | set[int], [(1, 2), {1}, Wallet([2, 1])]),
        (np.bool_ | np.float32 | int, [1]),
        (HttpUrl | str, ["http://a", HttpUrl("http://a/b")]),
        (IPv4Address | int, [3, IPv4Address(3)]),
    ],
    ids=short,
)
async def test_a_union_keeps_a_value_whose_sender_gave_no_type(annotation, values):
    async def echo() -> str:
        run = current_execution()
        for value in values:
            run.write("items", value)
        return repr([await run.receive("message", annotation) for _ in values])

    task = App("unions").task(echo)
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[task]):
        job = await task.submit(client)
        for value in values:
            await job.send_message("message", value)
        assert await job.result() == repr(values)
        assert repr([each async for each in job.stream("items", annotation)]) == repr(values)


async def test_the_messages_of_an_agent_arrive_equal():
    agent = Agent(ScriptedModel())
    agent.tool_plain(name="weather")(lambda: Weather(day=date(2030, 1, 2)))
    messages = (await agent.run("hello")).all_messages()
    messages += conversation({"pair": (1, 2), "day": date(2030, 1, 2)}, np.int64(3), HALF)
    for place, arrived in (await everywhere(list[ai.ModelMessage], messages)).items():
        assert arrived == messages, place


def test_the_messages_of_an_agent_are_stored_as_data_that_pydantic_reads():
    take, messages = taking(list[ai.ModelMessage]), conversation("sunny")
    stored = take.envelope(messages).args["value"]
    assert stored[2]["parts"][0]["content"] == "sunny"
    read = ai.ModelMessagesTypeAdapter.validate_json(msgspec.json.encode(stored))
    assert read[1:] == messages[1:]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (ai.ModelRequest, conversation()[0]),
        (ai.ModelResponse, conversation()[1]),
        (ai.ModelMessage, conversation(PNG)[2]),
    ],
    ids=["request", "response", "bytes from a tool"],
)
def test_one_message_of_an_agent_arrives_equal(annotation, value):
    assert sent_and_received(annotation, value) == value


def test_a_record_may_mix_types_of_pydantic_with_others():
    arrived = sent_and_received(Conversation, Conversation(conversation(), np.ones(2)))
    assert (arrived.messages, arrived.embedding.tolist()) == (conversation(), [1, 1])


def taking(annotation):
    return define("take", lambda value: None, value=annotation)


def sent_and_received(annotation, value):
    take = taking(annotation)
    call = take.envelope(value)
    return take.arguments(call.args, call.types)["value"]


def test_an_array_arrives_writable_and_may_be_sent_as_lists():
    assert sent_and_received(np.ndarray, np.ones(2)).flags.writeable
    assert taking(np.ndarray).arguments({"value": [[1, 2]]})["value"].shape == (1, 2)


@pytest.mark.parametrize(
    ("annotation", "value", "says"),
    [
        (Any, {"a": [1, Unknown()]}, r"\.a\[1\]: a value of type Unknown .*app\.codec"),
        (Any, {"a": [2**70]}, r"\.a\[0\]: an integer does not fit"),
        (Any, {"a": np.float32("nan")}, r"\.a: nan cannot be stored"),
        (Any, [np.array([Unknown()])], r"\[0\]: an array of dtype object .*\.tolist\(\)"),
        (Any, [np.ma.array([1], mask=[True])], r"\[0\]: this MaskedArray would arrive as"),
        (Loose, Loose(anything=[Unknown()]), r"\.anything\[0\]: a value of type Unknown"),
        (Lossy, Lossy(1, 2), r": this Lossy would arrive as a different Lossy; give Lossy a codec"),
        (Money, Coin(1), r": this Coin would arrive as a different Money"),
        (Wallet, Wallet(Unknown()), r": the codec of Wallet must encode it as built-in types"),
        (str, Point(1), r": expected str, got Point"),
        (int, np.float32(1.5), r": Expected `int`"),
        (np.int8, 300, r": expected a value that fits int8"),
        (
            list[ai.ModelMessage],
            conversation(Picture(data=b"a", layers={})),
            r"\[2\]\.parts\[0\]\.content: this Picture would arrive as dict.*app\.codec",
        ),
    ],
    ids=short,
)
def test_a_value_that_would_change_is_refused_with_its_place(annotation, value, says):
    with pytest.raises(InvalidRequest, match=rf"take\.value{says}"):
        taking(annotation).envelope(value)


@pytest.mark.parametrize("annotation", [Any, dict[str, list[float]]], ids=str)
async def test_a_result_that_cannot_be_stored_names_its_place_and_the_remedy(annotation):
    async def give():
        return {"scores": [1.0, Unknown()]}

    giver = define("give", give, **{"return": annotation})
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[giver]):
        with pytest.raises(TaskFailed, match=r"result\.scores\[1\]: .*Unknown.*app\.codec"):
            await (await giver.submit(client)).result()


def test_a_worker_without_the_codec_says_so_and_imports_nothing():
    with pytest.raises(InvalidArguments, match="no codec for this:Zen; import the module"):
        taking(Any).arguments({"value": 1}, [["codec:this:Zen", "value"]])
    assert "this" not in sys.modules


def test_a_stored_value_finds_the_codec_of_a_class_that_has_moved():
    arguments = taking(Any).arguments({"value": "x=1"}, [["codec:old.module:Point", "value"]])
    assert arguments == {"value": Point(1)}


def test_a_task_with_an_unknown_class_names_the_remedy():
    with pytest.raises(TypeError, match=r"parameter 'value'.*Unknown.*app\.codec"):
        taking(list[Unknown])


def test_a_codec_that_could_not_take_effect_is_refused():
    @dataclass
    class Late:
        x: int

    taking(list[Late])
    with pytest.raises(ValueError, match="comes after a task that uses it"):
        app.codec(Late, str, Late)
    with pytest.raises(ValueError, match="differs from that of app 'codecs'"):
        App("other").codec(Money, str, Money)
    with pytest.raises(ValueError, match="would change a standard type"):
        app.codec(datetime, str, datetime.fromisoformat)
    with pytest.raises(TypeError, match="for a class"):
        app.codec(list[int], str, list)


def test_a_value_is_encoded_while_another_thread_imports_pydantic(monkeypatch):
    take = taking(date)
    monkeypatch.setitem(sys.modules, "pydantic.main", types.ModuleType("pydantic.main"))
    assert take.envelope(date(2030, 1, 2)).args == {"value": "2030-01-02"}


def test_an_application_with_a_codec_imports_neither_numpy_nor_pydantic():
    program = """
import sys, collections.abc, fractions, timeball
app = timeball.App("plain")
app.codec(fractions.Fraction, str, fractions.Fraction)
@app.task
def take(a: collections.abc.Iterable[fractions.Fraction], b) -> None: ...
call = take.envelope([fractions.Fraction(1, 3)], (b"a", fractions.Fraction(1, 2)))
take.arguments(call.args, call.types)
print([name for name in ("numpy", "pydantic") if name in sys.modules])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert done.stdout.strip() == b"[]"


@pytest.mark.slow
async def test_a_task_in_a_process_uses_a_codec_and_pickles_no_value():
    async with (
        VirtualCluster(patience_s=60) as cluster,
        Worker(client := cluster.client(), tasks=[coded.audit]),
    ):
        job = await coded.audit.submit(client, coded.Account("ann"), np.ones(2, "f4"))
        account, total, amounts = await job.result()
        assert not (await client.execution(job.id)).warnings
    assert (account.owner, total, amounts) == ("ann", 2.0, [1.0, 1.0])


def test_a_test_cluster_compares_arrays_and_objects_with_a_codec():
    with ImmediateCluster() as cluster:
        assert coded.rank.enqueue(coded.Account("ann"), np.array([1, 3])).result() == 1
        cluster.assert_enqueued(coded.rank, coded.Account("ann"), np.array([1, 3]))
        cluster.assert_not_enqueued(coded.rank, coded.Account("bob"))
        cluster.assert_not_enqueued(coded.rank, scores=np.array([1, 4]))


def test_an_outbox_holds_arrays_and_objects_with_a_codec(tmp_path):
    Outbox(tmp_path / "app.db").create_tables()
    with ImmediateCluster(), closing(sqlite3.connect(tmp_path / "app.db")) as connection:
        job = coded.rank.using(connection).enqueue(coded.Account("ann"), np.array([1, 3]))
        connection.commit()
        assert job.result() == 1


async def test_a_handler_without_a_task_may_return_numpy_scalars_and_half_an_emoji():
    async def handler(context):
        return {"best": np.int64(context.payload["n"]), "text": HALF}

    async with VirtualCluster() as cluster, Worker(client := cluster.client(), "default", handler):
        job = await client.create(payload={"n": np.int8(3)})
        result = (await client.wait(job.execution_id)).result
    assert result == {"best": 3, "text": HALF.replace("\ud83d", "\ufffd")}


def test_the_error_of_a_codec_does_not_show_a_sensitive_argument():
    @app.task(sensitive=["price"])
    def pay(price: Wallet, note: Money) -> None: ...

    class Card:
        def __str__(self):
            return "4111-1111-1111"

    app.codec(Card, lambda card: int(str(card)), Card)
    with pytest.raises(InvalidRequest, match=r"the codec of .*Card raised ValueError") as raised:
        pay.envelope(Card(), Money(1))
    assert "4111" not in str(raised.value)
