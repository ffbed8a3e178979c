"""The search for stored values finds a reference in every field, wherever a record is cut.

The fields are found by inspection: those that hold bytes in a sample state, and those whose
annotation allows bytes. So a new field needs no edit here.
"""

import ast
import asyncio
import functools
import itertools
from compression import zstd
from types import SimpleNamespace

import msgspec
import pytest

from support.record_fields import (
    NOT_IN_ARCHIVE,
    NOT_IN_SNAPSHOTS,
    ROOT,
    ended_records,
    fields,
    find_fields,
    sample_states,
    set_value,
    value_of,
)
from timeball.client.messages import STORED_MARK, STORED_PREFIX_BYTES
from timeball.cluster.api.endpoints import store as store_endpoints
from timeball.cluster.archive import rows
from timeball.cluster.archive.capture import Capture
from timeball.cluster.archive.commands import Piece
from timeball.cluster.archive.packing import FREQUENT, Templates
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.snapshot import writer

pytestmark = pytest.mark.slow

PIECE_BYTES = len(STORED_MARK) + STORED_PREFIX_BYTES + 3
PACKED_NUMBERS = fields(RememberedClaim="_numbers", RememberedRequest="_numbers", _Keys="states")


@functools.cache
def annotations_of(kind):
    """Compiled classes do not list their annotations, so read the source."""
    if issubclass(kind, msgspec.Struct):  # a layout has no class statement
        return {name: str(each) for name, each in kind.__annotations__.items()}
    path = ROOT.joinpath(*kind.__module__.split(".")[1:]).with_suffix(".py")
    (body,) = [
        x for x in ast.parse(path.read_text()).body if getattr(x, "name", "") == kind.__name__
    ]
    declared = [node for node in ast.walk(body) if isinstance(node, ast.AnnAssign)]
    return {
        ast.unparse(x.target).removeprefix("self."): ast.unparse(x.annotation) for x in declared
    }


def extended(value, suffix):
    """Return the value with a suffix on the first bytes in it, or None if it has none."""
    if isinstance(value, bytes):
        return value + suffix
    if type(value) in (dict, list, tuple):
        for key, item in value.items() if type(value) is dict else enumerate(value):
            if (longer := extended(item, suffix)) is not None:
                if type(value) is dict:
                    return value | {key: longer}
                return type(value)([*value[:key], longer, *value[key + 1 :]])
    return None


def holder_of(field, records):
    """Return a record, and a value with bytes for its field; None if the field takes no bytes."""
    for record in reversed(records):
        if extended(value_of(record, field), b"") is not None:
            return record, value_of(record, field)
    annotation = annotations_of(type(records[-1])).get(field.partition(".")[2], "")
    empty = {"bytes": b"", "list[bytes": [b""], "tuple[bytes": (b"",), "dict[str, bytes": {"": b""}}
    found = [value for start, value in empty.items() if annotation.startswith(start)]
    return (records[-1], found[0]) if found else None


def holders_in(roots, skip):
    found = {field: holder_of(field, each) for field, each in find_fields(roots, skip).items()}
    return {
        field: holder for field, holder in found.items() if holder and field not in PACKED_NUMBERS
    }


def insert_references(holders, offset):
    """Put another reference into each field. Return the fields by the prefixes of the hashes."""
    prefixes = {}
    for number, (field, (record, value)) in enumerate(holders.items(), 1):
        prefix = number.to_bytes(STORED_PREFIX_BYTES)
        set_value(record, field, extended(value, bytes(offset) + STORED_MARK + prefix + bytes(24)))
        prefixes[prefix] = field
    return prefixes


async def missed(prefixes, state, exported=None):
    """Return the fields whose references a node's search does not find."""

    async def export(question):
        return Piece(question.after, question.through, exported)

    status = SimpleNamespace(state="complete")
    archive = SimpleNamespace(is_on=bool(exported), export=export, status=lambda: status)
    node = SimpleNamespace(state=state, archive=archive, digest_lock=asyncio.Lock())
    node.me = SimpleNamespace(directory_url="")
    node.confirm_current = functools.partial(asyncio.sleep, 0)
    search = store_endpoints._Search(node, [prefix.hex() for prefix in prefixes])
    await (search._search_archive(0, 1, as_of_then=False) if exported else search.run())
    return sorted(prefixes[prefix] for prefix in search.unused)


@pytest.fixture
def states(monkeypatch):
    monkeypatch.setattr(store_endpoints, "PAUSE_FACTOR", 0)
    return sample_states()[-6:]


async def test_a_reference_in_any_field_of_the_state_is_found_at_every_offset(states, monkeypatch):
    monkeypatch.setattr(writer, "BYTES_PER_PIECE", PIECE_BYTES)
    covered = set()
    for state in states:
        holders = holders_in([state._store], NOT_IN_SNAPSHOTS)
        covered |= holders.keys()
        for offset in range(PIECE_BYTES):
            assert await missed(insert_references(holders, offset), state) == []
    assert covered >= fields(Job="payload", Execution="result", Checkpoint="value")


async def test_a_reference_is_found_between_the_parts_of_a_staged_letter(states):
    prefix = b"staged!!"
    letter = STORED_MARK + prefix + bytes(24)
    for cut in range(len(letter)):
        states[-1]._store.staged_letter = letter[:cut], letter[cut:]
        assert await missed({prefix: "staged"}, states[-1]) == []


def export_of(state, records):
    """Repeat each record until the archive packs it, if it can."""
    capture = Capture(1, state.log_time_ms, state.keys, state.workflows, Templates())
    for record, _ in itertools.product(records, range(FREQUENT + 1)):
        if isinstance(record, Workflow):
            capture.workflow(record)
        else:
            capture.finished([record], set())
    items = rows.decode_items(rows.encode([row for part in capture.parts for row in part.rows]))
    return zstd.compress(rows.encode_rows(items))


async def test_a_reference_in_any_field_of_the_archive_is_found(states):
    covered = set()
    for state in states:
        records = ended_records(state)
        holders = holders_in(records, NOT_IN_ARCHIVE)
        covered |= holders.keys()
        for offset in (0, 1, 2_100):
            prefixes = insert_references(holders, offset)
            assert await missed(prefixes, state, export_of(state, records)) == []
    assert covered >= fields(Job="payload", Execution="result", Checkpoint="value")
