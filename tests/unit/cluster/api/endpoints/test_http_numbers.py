"""Every integer field of every request is parsed strictly, and errors name the field."""

import math
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from timeball.client.errors import InvalidRequest
from timeball.client.messages import Request
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.wire.query import LIMIT, QueryString

LISTS = (inspect.ListType, inspect.VarTupleType)
SLOT = "@"
"""The placeholder for the number in a document."""
ANY_KEY = "..."
"""What an error has in the place of a map's key."""
NOT_JSON = ("NaN", "Infinity", "-Infinity")
INVALID_NUMBERS = [
    *("1e999", "-1e999", "-0.0", "0.0", "1.0", "1.5", "5e0", "1e3"),
    *("true", "false", '"5"', '""', '"NaN"', "[]", "[5]", "{}"),
    *(str(2**63), str(2**64), str(10**30), str(-(10**30))),
]
BODIES: list[type[Request]] = sorted(
    {endpoint.body for endpoint in ENDPOINTS if endpoint.body is not None},
    key=lambda body: body.__name__,
)


def alternatives(kind: inspect.Type) -> list[inspect.Type]:
    """The alternatives of a type, without its metadata."""
    bare = kind.type if isinstance(kind, inspect.Metadata) else kind
    if not isinstance(bare, inspect.UnionType):
        return [bare]
    return [part for inner in bare.types for part in alternatives(inner)]


def example(kind: inspect.Type) -> Any:
    """The smallest valid document of a type."""
    first = alternatives(kind)[0]
    if isinstance(first, inspect.StructType):
        document = {each.encode_name: example(each.type) for each in first.fields if each.required}
        return document | ({first.tag_field: first.tag} if first.tag_field else {})
    if isinstance(first, LISTS):
        return [example(first.item_type)]
    if isinstance(first, inspect.IntType):
        return first.ge or 0
    if isinstance(first, inspect.LiteralType):
        return first.values[0]
    if isinstance(first, inspect.StrType) and first.pattern:
        return "name"
    return "2030-01-01T00:00:00Z"


def slots(kind: inspect.Type) -> Iterator[tuple[Any, inspect.IntType, bool]]:
    """Documents with a slot for one integer: its type, and whether it may be null.

    Fields that also accept text are timestamps, which have a different parser.
    """
    kinds = alternatives(kind)
    if any(isinstance(inner, inspect.StrType) for inner in kinds):
        return
    for inner in kinds:
        if isinstance(inner, inspect.IntType):
            yield SLOT, inner, any(isinstance(each, inspect.NoneType) for each in kinds)
        elif isinstance(inner, inspect.StructType):
            for each in inner.fields:
                for found, number, nullable in slots(each.type):
                    yield example(inner) | {each.name: found}, number, nullable
        elif isinstance(inner, LISTS):
            for found, number, nullable in slots(inner.item_type):
                yield [found], number, nullable
        elif isinstance(inner, inspect.DictType) and isinstance(inner.value_type, inspect.IntType):
            yield {ANY_KEY: SLOT}, inner.value_type, False


def all_slots() -> list[Any]:
    return [
        pytest.param(body, *found, id=f"{body.__name__}.{name_of_slot(found[0])}")
        for body in BODIES
        for found in slots(inspect.type_info(body))
    ]


def error_field(body: type[Request], raw: bytes, form: Any = "json") -> str:
    with pytest.raises(InvalidRequest) as caught:
        BodyDecoder(body).decode(raw, form)
    assert caught.value.status == 400
    (error,) = caught.value.errors
    return error.field


def name_of_slot(document: Any, path: str = "") -> str:
    """The path of the slot as a client writes it."""
    parts = document.items() if isinstance(document, dict) else enumerate(document)
    for name, part in parts:
        is_index = isinstance(name, int) or name == ANY_KEY
        inner = f"{path}[{name}]" if is_index else f"{path}.{name}".lstrip(".")
        if part == SLOT:
            return inner
        if isinstance(part, dict | list) and (found := name_of_slot(part, inner)):
            return found
    return ""


@pytest.mark.parametrize(("body", "document", "number", "nullable"), all_slots())
def test_json_integer_fields_accept_only_integers_within_their_range(
    body: type[Request], document: Any, number: inspect.IntType, nullable: bool
) -> None:
    name = name_of_slot(document)
    template = msgspec.json.encode(document)
    assert number.ge is not None, f"{name} has no least value"
    assert number.le is not None, f"{name} has no greatest value"
    outside = [str(number.ge - 1), str(number.le + 1), str(-(10**9))]
    for text in (*INVALID_NUMBERS, *outside, *([] if nullable else ["null"])):
        raw = template.replace(b'"@"', text.encode())
        assert error_field(body, raw) == name, text
    for text in NOT_JSON:
        assert error_field(body, template.replace(b'"@"', text.encode())) == "body", text
    for value in (number.ge, number.le):
        BodyDecoder(body).decode(template.replace(b'"@"', b"%d" % value), "json")


@pytest.mark.parametrize(("body", "document", "number", "nullable"), all_slots())
def test_msgpack_integer_fields_reject_other_types_and_out_of_range_values(
    body: type[Request], document: Any, number: inspect.IntType, nullable: bool
) -> None:
    name = name_of_slot(document)
    template = msgspec.msgpack.encode(document)
    slot = msgspec.msgpack.encode(SLOT)
    assert number.le is not None
    for value in (math.nan, math.inf, -math.inf, -0.0, 1.0, 1.5, True, "5", [], {}, number.le + 1):
        raw = template.replace(slot, msgspec.msgpack.encode(value))
        assert error_field(body, raw, "msgpack") == name, value


def test_integer_field_discovery_finds_nested_request_fields() -> None:
    assert {
        "NewJob.priority",
        "NewJob.retry.max_attempts",
        "NewJob.retry.delays_ms[0]",
        "NewJob.schedule.delay_ms",
        "NewJobs.jobs[0].priority",
        "Claim.max_executions",
        "Claim.lease_ms",
        "Failures.items[0].retry_after_ms",
        "SingleHold.token",
        "ScheduleApply.versions[...]",
    } <= {str(slot.id) for slot in all_slots()}


@pytest.mark.parametrize(
    "text",
    [
        *("NaN", "Infinity", "1e999", "-0.0", "true", "1.5", "5e0", "null", "", "[]", "+5", " 5"),
        *("0x5", "5_0", "٥", "0", "-1", "1000000000", str(10**30)),
    ],
)
def test_invalid_list_limit_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        QueryString({"limit": text}).number(LIMIT)
    assert caught.value.errors[0].field == "limit"
