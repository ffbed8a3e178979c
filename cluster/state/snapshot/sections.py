"""The kinds of chunk in a snapshot, by their stored numbers.

These are the core's. The features have the numbers in between and above. A new section takes a
number above all others. The end chunk stays last in the stream.
"""

from collections.abc import Iterable
from types import GenericAlias
from typing import Any, Final

from msgspec.msgpack import Decoder

from timeball.cluster.state.hooks import Section
from timeball.cluster.state.schema import feature_levels

# The numbers are also the order in the stream, except for `END`, and except that each recurring job
# is followed by its executions.
HEADER = 0
QUEUES = 1
CONFIGURED = 2
JOBS = 4
EXECUTIONS = 5
FINISHED = 6
DEAD = 7
KEYS = 8
REQUESTS = 9
CLAIMS = 10
END = 11
RECEIPTS = 12
WORKFLOWS = 14
STAGED_LETTER = 19
PACKED_JOBS = 102
"""A feature's section. The writer counts the jobs in it. From here on, it does not read ahead of a
repair of log time, so the records of a later section must be pages or copies."""

# This is the highest number that MessagePack stores in one byte, which is all that a chunk's head
# has for the kind.
PIECE = 127
"""No kind of record: leading bytes of the records of the next other chunk (see `writer`)."""

_LEVELS: Final[dict[int, int]] = {
    **dict.fromkeys((QUEUES, CONFIGURED, *range(JOBS, END)), feature_levels.FIRST_LEVEL),
    RECEIPTS: feature_levels.RECEIPTS,
    WORKFLOWS: feature_levels.WORKFLOWS,
    STAGED_LETTER: feature_levels.DURABLE_TASKS,
}
"""The feature level that introduced each of the core's kinds of record."""


class SectionTable:
    """The sections of the core together with those of the features."""

    def __init__(self, of_features: Iterable[Section]) -> None:
        """Raises ValueError if a number is taken, or does not fit into the head of a chunk."""
        self.of_features: dict[int, Section] = {}
        self.decoders: dict[int, Decoder[Any]] = {}
        """For the chunks of the features."""
        self._levels = dict(_LEVELS)
        for section in of_features:
            number = section.number
            if number in self._levels or number == END or not HEADER < number < PIECE:
                raise ValueError(f"snapshot section number {number} is taken or out of range")
            self.of_features[number] = section
            self.decoders[number] = Decoder(GenericAlias(list, section.record_type))
            self._levels[number] = section.level

    def at_level(self, level: int) -> list[int]:
        """Return the kinds of record in a snapshot at this feature level, in stream order."""
        # The end chunk has one count for each of these. A kind above the level must have none, or
        # an older release would refuse the snapshot.
        return sorted(kind for kind, needed in self._levels.items() if needed <= level)
