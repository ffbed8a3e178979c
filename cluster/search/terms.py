"""The terms of a search, and whether an execution matches them.

Values are compared whole, as text and without regard to case. Errors are compared word by word.

Decoding is the expensive part. So each term has *needles*: byte strings of which the encoded record
of a match must contain one. A record without any is rejected undecoded.

An erase uses the same terms, but must also find what a search hides (`reveals`). It tests twice:
*in doubt*, whatever might match counts, and otherwise only what certainly does.
"""

import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from itertools import accumulate, chain
from typing import Any, Final, Literal

import msgspec

from timeball.cluster.search.arguments import UNNAMED, UNREAD, SensitiveNames, arguments_of, marked

Place = Literal["anywhere", "argument", "key", "partition_key", "concurrency_key", "tenant"]
_WORD: Final = re.compile(r"\w+")
_NUMBER: Final = re.compile(r"-?[0-9]{1,309}(\.[0-9]+)?(e[-+][0-9]+)?")
_NOT_STORED_AS_TEXT: Final = re.compile(r"true|false|null|[0-9-]{10}t[0-9:.]+z")
_STORED_KEY: Final = "$stored"
"""Marks a reference to the object store. The archive's process does not import the client."""


class Term(msgspec.Struct, frozen=True, kw_only=True):
    """One condition. It holds if one of the values is found, or all the words, or the id."""

    values: tuple[str, ...] = ()
    """The spellings of one value, in lower case."""
    typed: str = ""
    """For an argument or a tenant: the value as it was given."""
    place: Place = "anywhere"
    """Where the value must be. `key` is any of `Content.keys`."""
    path: str = ""
    """For an argument: its names from the outermost, in lower case and joined by dots."""
    words: tuple[str, ...] = ()
    """Words of the attempts' errors."""
    job: int = 0
    nominal_ms: int | None = None
    """None for any execution of `job`."""


Query = tuple[tuple[Term, ...], ...]
"""Alternatives, one of which must hold with all its terms. Empty for no condition."""


class Content(msgspec.Struct, gc=False):
    """What terms can find in an execution."""

    job: int
    nominal_ms: int
    payload: bytes
    idempotency_key: str
    partition_key: str
    concurrency_key: str
    names: Sequence[str]
    """Its tags, and the result of `names_of`."""
    errors: Sequence[str]
    """The types and messages of its attempts' errors."""
    queue: str
    tenant: str = ""

    @property
    def keys(self) -> tuple[str, ...]:
        """The three keys and the tenant, which are empty if it lacks them."""
        return self.idempotency_key, self.partition_key, self.concurrency_key, self.tenant


def names_of(queue: str, task: str, schedule: str = "", workflow: int = 0) -> list[str]:
    """Return the names that find an execution. A task is also found without its module."""
    return [queue, task, task.rpartition(".")[2], schedule, f"wf-{workflow}" if workflow else ""]


def words_of(text: str) -> list[str]:
    """Split a text into words, in lower case."""
    return _WORD.findall(text.lower())


def text_of(value: Any) -> str | None:
    """Return the text by which a scalar is found; None for bytes and for hidden values."""
    kind = type(value)
    if kind is str:
        return str.lower(value)
    # A search for 5 must also find 5.0.
    if kind is float and value.is_integer():
        return str(int(value))
    if kind in (int, float, bool):
        return str(value).lower()
    if isinstance(value, datetime):
        return msgspec.json.encode(value).decode().strip('"').lower()
    return "null" if value is None else None


class Matcher:
    """Tests executions against a query."""

    def __init__(self, query: Query, sensitive: SensitiveNames, *, reveals: bool = False) -> None:
        """With `reveals`, sensitive arguments match too, and so does what `decide` leaves open."""
        self._reveals = reveals
        self._query = query
        self._sensitive = sensitive
        self._needles = {term: _needles(term) for terms in query for term in terms}
        if reveals:  # a value in the object store may match, though the record lacks its bytes
            for needles in self._needles.values():
                if needles:
                    needles.add(_STORED_KEY.encode())

    def narrow(self, jobs: Sequence[int], records: Sequence[Any]) -> set[int]:
        """Return the places of the executions that may match, without decoding any.

        Each has a job id, and a record in MessagePack that contains its `Content`.
        """
        # Lowering also changes the bytes of numbers, so `_needles` lowers those in the same way.
        joined = b"".join(records).lower()
        ends = list(accumulate(map(len, records)))
        found: set[int] = set()
        for terms in self._query:
            places = set(range(len(records)))
            for term in terms:
                needles = self._needles[term]
                if needles is None or any(one.startswith("wf-") for one in term.values):
                    continue  # a record does not contain the id of its workflow
                kept = {at for at, job in enumerate(jobs) if job == term.job} if term.job else set()
                for needle in needles:
                    offset = joined.find(needle)
                    while 0 <= offset < len(joined):
                        at = bisect_right(ends, offset)
                        kept.add(at)
                        offset = joined.find(needle, ends[at])  # from the next record on
                places &= kept
            found |= places
        return found

    def matches(self, content: Content) -> bool:
        return self._matches(content, in_doubt=self._reveals)

    def decide(self, content: Content) -> bool | None:
        """Like `matches`, but return None in doubt.

        That is if the argument is large, unnamed, inside another one, or in another case.
        """
        if not self.matches(content):
            return False
        return True if self._matches(content, in_doubt=False) else None

    def _matches(self, content: Content, *, in_doubt: bool) -> bool:
        return any(
            all(self._holds(term, content, in_doubt) for term in terms) for terms in self._query
        )

    def _holds(self, term: Term, content: Content, in_doubt: bool) -> bool:
        if term.place == "tenant":  # with its case, or a cancel could hit another customer
            return content.tenant == term.typed
        if term.job == content.job and term.nominal_ms in (None, content.nominal_ms):
            return True
        if term.words and content.errors:
            text = " ".join(content.errors).lower()
            # The first test is cheap, and spares most texts the splitting.
            if term.words[0] in text and set(words_of(text)).issuperset(term.words):
                return True
        if any(label and label.lower() in term.values for label in _labels(term.place, content)):
            return True
        if not term.values or term.place not in ("anywhere", "argument"):
            return False
        needles = self._needles[term]
        payload = content.payload.lower()
        if needles is not None and not any(needle in payload for needle in needles):
            return False
        return self._is_in_arguments(term, content, in_doubt)

    def _is_in_arguments(self, term: Term, content: Content, in_doubt: bool) -> bool:
        path = term.path if term.place == "argument" else None
        # Without the declared names, a search could confirm a guess at an older job's hidden value.
        packed = marked(self._sensitive, content.queue, content.payload)
        arguments = arguments_of(packed, reveals=self._reveals)
        values = _scalars(arguments, path)
        if in_doubt and path:
            values = chain(values, _nested_scalars(arguments, path))
            name, _, inner = path.partition(".")
            if type(arguments) is dict and name not in arguments:
                # The argument may have been passed by position, in a call that has recorded no
                # names.
                values = chain(values, _scalars(arguments.get(UNNAMED, []), inner))
        elif self._reveals and not in_doubt and term.typed:  # `aB3` may be another id than `Ab3`
            values = (one for one in values if type(one) is not str or one == term.typed)
        return arguments is not None and any(
            text_of(value) in term.values or (in_doubt and value is UNREAD) for value in values
        )


def _labels(place: Place, content: Content) -> Sequence[str]:
    if place == "anywhere":
        return (*content.keys, *content.names)
    if place == "key":
        return content.keys
    return () if place == "argument" else (getattr(content, place),)


def _scalars(value: Any, path: str | None) -> Iterator[Any]:
    """Yield the scalars at a path, or all if it is None. A list stands for its elements.

    Yield `UNREAD` for a large value on the way.
    """
    # The node cannot read the object store, so an erase must treat such a value as in doubt.
    if value is UNREAD or (type(value) is dict and _STORED_KEY in value):
        yield UNREAD
    if type(value) is list:
        for item in value:
            yield from _scalars(item, path)
    elif type(value) is not dict:
        if not path:
            yield value
    elif path is None:
        for item in value.values():
            yield from _scalars(item, None)
    elif path:
        for key, item in value.items():
            name = str(key).lower()
            # A key may contain dots itself, so the path is not split.
            if path == name or path.startswith(f"{name}."):
                yield from _scalars(item, path[len(name) + 1 :])


def _nested_scalars(arguments: Any, path: str) -> Iterator[Any]:
    """Yield the scalars at a path that begins at any depth, such as in the item of a batch."""
    pending = [arguments]
    while pending:
        value = pending.pop()
        if type(value) is list:
            pending += value
        elif type(value) is dict and _STORED_KEY not in value:
            pending += value.values()
            yield from _scalars(value, path)


def _needles(term: Term) -> set[bytes] | None:
    """Return bytes of which a match's lowered MessagePack has one; None if none are certain."""
    texts = list(term.values)
    if term.words:  # all words must occur, so one is enough, and a long one is rare
        by_length = sorted(term.words, key=len)
        texts.append(by_length[-1])
    # `bytes.lower` changes only ASCII, and booleans, nulls and times are not stored as their text.
    if not all(map(str.isascii, texts)) or any(map(_NOT_STORED_AS_TEXT.fullmatch, term.values)):
        return None
    needles = set(map(str.encode, texts))
    # MessagePack stores a number in binary, and a whole one may be an integer or a float.
    for text in filter(_NUMBER.fullmatch, term.values):
        for kind in (int, float):
            with suppress(ValueError, OverflowError):
                needles.add(msgspec.msgpack.encode(kind(text)).lower())
    return needles
