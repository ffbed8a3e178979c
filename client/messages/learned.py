"""The format of the `$learned-` records, in which a run keeps what it has read of other jobs.

A worker writes them (`durable.base.read_log`), and an erase looks for the jobs that they copy.
A record maps "ID QUESTION" to an answer. It is stored as opaque text, so that the cluster does not
take a copied reference for a stored value.
"""

import base64
import zlib
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.msgpack import decode, encode

_MAX_BYTES = 8 * 1024 * 1024
"""Twice what all records of a run may hold. A node must not unpack just any worker's text."""
_WITHOUT_VALUES = ("of", "state", "row", "elsewhere")
"""The first words of the questions whose answers copy nothing from a job."""


class StoredAnswer(NamedTuple):
    """The latest answer to one read."""

    asked: int
    """How often the task had made the read."""
    is_final: bool
    value: bytes


def packed(answers: Mapping[str, StoredAnswer]) -> str:
    """Return the value of a record."""
    return base64.b64encode(zlib.compress(encode(answers), 1)).decode()


def unpacked(text: str) -> dict[str, StoredAnswer]:
    """Undo `packed`. Raises ValueError or `zlib.error`."""
    data = zlib.decompressobj().decompress(base64.b64decode(text), _MAX_BYTES)
    return decode(data, type=dict[str, StoredAnswer])


def copied_ids(keys: Iterable[str]) -> set[str]:
    """Return the ids of the jobs and workflows whose values these answers may hold."""
    # A job's id starts with a digit. The other keys are refusals, marks and the ids of outbox rows.
    words = (key.split(" ", 2) for key in keys if key[:1].isdecimal() or key.startswith("wf-"))
    return {each[0] for each in words if len(each) > 1 and each[1] not in _WITHOUT_VALUES}


def index_of(keys: Iterable[str]) -> dict[str, StoredAnswer]:
    """Return a small record with the same `copied_ids`. A node cannot read an object store."""
    return {f"{each} copied": StoredAnswer(0, True, b"") for each in sorted(copied_ids(keys))}
