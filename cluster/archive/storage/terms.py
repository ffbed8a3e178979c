"""Terms: the 32-bit hashes under which a block is indexed. Part of archive schema 1.

A collision only makes a search decode a block in vain, because every row is checked.
"""

import re
import struct
from collections.abc import Callable, Sequence
from operator import attrgetter
from zlib import crc32

from timeball.cluster.archive.queries import Filter
from timeball.cluster.archive.rows import FINISHED, KEY, LABEL, TAG, WORKER, Row

_JOB_RANGE_BITS = 6
"""One-shot jobs are indexed by ranges of 64 ids, which usually finish together."""
_RANGE_START = bytes([low >> _JOB_RANGE_BITS << _JOB_RANGE_BITS for low in range(256)])
_common = attrgetter("queue", "task", "state", "worker", "error_type", "reason", "labels")


def term(text: str) -> int:
    """Hash a prefixed value."""
    return crc32(text.encode(errors="replace"))


def job_range_term(job: int) -> int:
    """Return the term of a one-shot job."""
    return term(f"jobs:{job >> _JOB_RANGE_BITS}")


def recurring_term(job: int) -> int:
    """Return the term of a recurring job."""
    return term(f"job:{job}")


def queue_term(queue: str) -> int:
    """Return the term of a queue."""
    return term(f"queue:{queue}")


def terms_of(rows: Sequence[Row], one_shot: bytes, recurring: Sequence[Row]) -> list[int]:
    """Return the sorted terms of a block, given its packed one-shot ids and recurring rows."""
    *columns, labels = zip(*set(map(_common, rows)), strict=True)
    texts: set[str] = set().union(*labels)
    prefixes = ("queue:", "task:", "state:", WORKER, "error:", "reason:")
    for prefix, values in zip(prefixes, columns, strict=True):
        texts.update([f"{prefix}{value}" for value in set(values)])
    # A filter may name a family of reasons, which is the part before the colon.
    texts.update([f"reason:{reason.partition(':')[0]}" for reason in set(columns[-1])])
    texts.update([f"jobs:{start >> _JOB_RANGE_BITS}" for start in _range_starts(one_shot)])
    texts.update([f"job:{job}" for job in {row.job for row in recurring}])
    return sorted(set(map(term, texts)))


def _range_starts(jobs: bytes) -> set[int]:
    """Return the first id of each range. No step of the interpreter is per job."""
    starts = bytearray(jobs)
    # The ids are little-endian, so the bits within a range are all in each id's first byte.
    starts[::8] = jobs[::8].translate(_RANGE_START)
    return set(struct.unpack(f"<{len(jobs) // 8}q", starts))


def required_terms(wanted: Filter) -> list[int]:
    """Return terms that every block with a match has, apart from that of `wanted.job`."""
    states = wanted.states
    values = (
        ("queue:", wanted.queue),
        ("task:", wanted.task),
        # A block needs only one of several states, so none of them is required.
        ("state:", states[0] if states is not None and len(states) == 1 else None),
        (WORKER, wanted.worker),
        ("error:", wanted.error_type),
        ("reason:", wanted.reason),
        (TAG, wanted.tag),
        (KEY, wanted.idempotency_key),
        (LABEL, wanted.label),
    )
    return [term(f"{prefix}{value}") for prefix, value in values if value is not None]


def in_scope(scope: tuple[str, ...] | None) -> Callable[[str], bool]:
    """Return a test of whether a caller may see a queue."""
    if scope is None:
        return lambda _queue: True
    prefixes = tuple(one[:-1] for one in scope if one.endswith("*"))
    return lambda queue: queue in scope or queue.startswith(prefixes)


def select(rows: list[Row], wanted: Filter) -> list[Row]:
    """Return the executions that match a filter."""
    for name in ("job", "queue", "task", "error_type"):
        if (value := getattr(wanted, name)) is not None:
            field = attrgetter(name)
            rows = [row for row in rows if field(row) == value]
    for prefix, text in ((TAG, wanted.tag), (KEY, wanted.idempotency_key), (LABEL, wanted.label)):
        if text is not None:
            label = prefix + text
            rows = [row for row in rows if label in row.labels]
    if (worker := wanted.worker) is not None:
        # `row.worker` is the last attempt's. The workers of earlier attempts are labels.
        rows = [row for row in rows if row.worker == worker or WORKER + worker in row.labels]
    if (reason := wanted.reason) is not None:
        rows = [row for row in rows if reason in (row.reason, row.reason.partition(":")[0])]
    if wanted.scope is not None:
        visible = in_scope(wanted.scope)
        rows = [row for row in rows if visible(row.queue)]
    if wanted.quotes:
        # The body is searched undecoded, so a match outside the payload counts too.
        find = re.compile(b"|".join(map(re.escape, wanted.quotes))).search
        rows = [row for row in rows if find(memoryview(row.body))]
    # Blocks also hold records of workflows and ended jobs, which a search must not list.
    states = FINISHED if wanted.states is None else wanted.states
    from_ms = wanted.from_ms
    before_ms = wanted.before_ms
    return [row for row in rows if row.state in states and from_ms <= row.finished_ms < before_ms]
