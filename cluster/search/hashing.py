"""The index entries of a group of executions, and the groups that may match a query.

An *entry* has five bytes: the CRC-32 of a value's text, and one byte for its name. A value is
therefore found with or without its name. Archives store entries, so their form never changes.
A collision only makes a search check a group in vain.

Values are hashed a column at a time, so that few steps run in the interpreter for each one.
"""

import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from operator import itemgetter
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgspec

from timeball.cluster.search.arguments import arguments_of_all
from timeball.cluster.search.terms import Query, Term, text_of, words_of

ENTRY_BYTES: Final = 5
BUCKETS: Final = 256
"""Indexes sort entries into buckets by their first byte."""
VALUES_PER_EXECUTION: Final = 32
SPARE_VALUES: Final = 512
"""A group has at most this many entries, plus `VALUES_PER_EXECUTION` for each execution."""
_LABEL, _ERROR, _UNNAMED = range(3)


class Entries(NamedTuple):
    """The index entries of a group of executions."""

    packed: bytes
    skipped: bytes
    """The names that have too many values to index. A search for them must check the group."""


UNINDEXED: Final = Entries(b"", bytes(range(256)))
"""For a group that every search must check."""


class IndexProbe(NamedTuple):
    """What a search looks up in an index."""

    value: bytes
    """The first four bytes of an entry."""
    name: bytes
    """The last byte; empty for any."""


def entries_of(payloads: Sequence[bytes], labels: Iterable[str], errors: Iterable[str]) -> Entries:
    """Hash the payloads of a group of executions, their keys, tags and names, and their errors."""
    texts: dict[int, list[bytes]] = defaultdict(list)
    texts[_LABEL] = _lowered(filter(None, labels))
    texts[_ERROR] = _lowered(words_of(" ".join(set(errors))))
    columns = {_UNNAMED: [one for one in arguments_of_all(payloads) if one is not None]}
    while columns:
        columns = _descend(columns, texts)
    room = SPARE_VALUES + VALUES_PER_EXECUTION * len(payloads)
    hashes: list[int] = []
    names = bytearray()
    skipped = bytearray()
    # Names with few values come first, so that one long list does not crowd out the ids. A name is
    # indexed wholly or not at all, because a partial index would hide matches.
    for name, values in sorted(texts.items(), key=lambda item: len(item[1])):
        if len(hashes) + len(values) > room:
            skipped.append(name)
        else:
            hashes += map(crc32, values)
            names += bytes([name]) * len(values)
    packed = bytearray(ENTRY_BYTES * len(hashes))
    words = struct.pack(f"<{len(hashes)}I", *hashes)
    for place in range(4):
        packed[place::ENTRY_BYTES] = words[place::4]
    packed[4::ENTRY_BYTES] = names
    return Entries(bytes(packed), bytes(skipped))


def _descend(columns: dict[int, list[Any]], texts: dict[int, list[bytes]]) -> dict[int, list[Any]]:
    """Add the scalars of each name to `texts`, and return what its lists and maps contain."""
    inner: dict[int, list[Any]] = defaultdict(list)
    by_key: dict[Any, list[Any]] = defaultdict(list)
    for name, values in columns.items():
        kinds = set(map(type, values))
        for kind in kinds:
            same: Any = values
            if len(kinds) > 1:
                same = [one for one in values if type(one) is kind]
            if kind is dict:
                _group_by_key(same, by_key)
            elif kind is list:
                inner[name] += chain.from_iterable(same)
            elif kind is str:
                texts[name] += _lowered(same)
            elif kind is int:
                # One call formats all the numbers, with the digits that `text_of` gives.
                texts[name] += msgspec.json.encode(set(same))[1:-1].split(b",")
            else:
                texts[name] += _lowered(filter(None, map(text_of, same)))
    for key, values in by_key.items():
        inner[_name_of(str(key).lower())] += values
    return inner


def _group_by_key(maps: list[dict[Any, Any]], by_key: dict[Any, list[Any]]) -> None:
    if len(set(map(len, maps))) == 1:
        with suppress(KeyError):  # usually all have the same keys
            # The list is complete before anything is added, so a KeyError leaves `by_key`
            # unchanged.
            for key, values in [(key, list(map(itemgetter(key), maps))) for key in maps[0]]:
                by_key[key] += values
            return
    for one in maps:
        for key, value in one.items():
            by_key[key].append(value)


def _lowered(texts: Iterable[str]) -> list[bytes]:
    """Encode the distinct texts in lower case."""
    distinct = set(texts)
    encoded = "\0".join(distinct).lower().encode().split(b"\0")
    # The counts differ if a text contains the separator, or if there is no text.
    return encoded if len(encoded) == len(distinct) else [one.lower().encode() for one in distinct]


def _name_of(path: str) -> int:
    # Only the last name of a path counts, because values are indexed by their innermost key. A key
    # may contain dots itself, so it is cut in the same way.
    return _UNNAMED + 1 + crc32(path.rpartition(".")[2].encode()) % (255 - _UNNAMED)


def offsets(entries: bytes | bytearray, needle: bytes, width: int, at: int) -> Iterator[int]:
    """Yield the offset of each entry of `width` bytes that has `needle` from its byte `at` on."""
    found = entries.find(needle)
    while found >= 0:
        # The bytes may also occur by chance across two entries.
        if found % width == at:
            yield found - at
        found = entries.find(needle, found + 1)


Candidates = set[int] | None
"""None if an index cannot narrow the search."""


def candidates(
    query: Query, look_up: Callable[[IndexProbe], Candidates], by_id: Callable[[Term], set[int]]
) -> Candidates:
    """Combine the lookups in an index into a superset of a query's matches."""

    def probe(text: str, name: int | None) -> Candidates:
        value = struct.pack("<I", crc32(text.encode()))
        return look_up(IndexProbe(value, b"" if name is None else bytes([name])))

    def of_term(term: Term) -> Iterator[Candidates]:
        names = {"anywhere": None, "argument": _name_of(term.path)}
        for value in term.values:
            yield probe(value, names.get(term.place, _LABEL))
        if term.words and (term.place != "anywhere" or term.words != term.values):
            yield _in_all(probe(word, _ERROR) for word in term.words)
        if term.job:
            yield by_id(term)

    return _in_any(_in_all(_in_any(of_term(term)) for term in terms) for terms in query)


def _in_all(parts: Iterable[Candidates]) -> Candidates:
    found = None
    for part in parts:
        if part is not None:
            found = part if found is None else found & part
            if not found:
                break
    return found


def _in_any(parts: Iterable[Candidates]) -> Candidates:
    found: set[int] = set()
    for part in parts:
        # An alternative that the index cannot narrow may match anywhere.
        if part is None:
            return None
        found |= part
    return found
