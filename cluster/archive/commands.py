"""The commands that a node sends to its archive's storage, and the replies.

`Piece` and `StatisticsPage` also travel to peers and into backups, so their fields never change.
"""

from typing import Literal, NamedTuple

import msgspec

from timeball.cluster.archive.queries import (
    DeadGroups,
    Filter,
    Statistics,
    StatisticsQuery,
    WorkflowFilter,
)
from timeball.cluster.archive.rows import Row
from timeball.cluster.state.schema.erasures import Erasure

RetentionByQueue = dict[str, tuple[int, int]]
"""The queues with their own retention: the age in ms and the size in bytes (0: the default)."""
CellKey = tuple[int, int, int, str, str]
"""The primary key of a statistics bucket."""
FIRST_CELL: CellKey = (0, 0, 0, "", "")
"""Sorts before every key."""
LOOKUPS, SHORT, LONG = READERS = range(3)
"""The readers, which work side by side, so that expensive reads do not hold up cheap ones."""
DROP_CAUSES = {
    "age": "they are older than their queue's archive_keep_ms",
    "size": "their queue has reached its archive_max_bytes",
}
"""Why the archive deletes dead letters that were neither replayed nor purged."""


# The tag is the name of the class, so a type that travels to peers must keep its name.
class Message(msgspec.Struct, frozen=True, tag=True):
    """Base class of commands and replies."""


class Gap(msgspec.Struct, frozen=True):
    """The positions above `after` and up to `through`, and their log times."""

    after: int
    through: int
    after_ms: int
    through_ms: int
    counted: bool = False
    """Whether the statistics include them already."""


class Evicted(msgspec.Struct, frozen=True):
    """The positions among which records were deleted for lack of disk space. Others remain."""

    after: int
    through: int
    through_ms: int
    dead_letters: bool
    """Whether dead letters were deleted, which only releases up to 0.24 did."""


class RetentionPolicy(msgspec.Struct, frozen=True):
    """The node's `[archive]` settings."""

    keep_ms: int
    max_bytes: int
    keep_runs: int
    min_free_bytes: int = 0
    """The free space below which the journal is in trouble. See `storage.disk`."""


# Commands that change the archive. Each is one transaction, and is answered with a `Summary`.


class Open(Message, frozen=True):
    """Opens the archive in `directory`, or in memory if that is None."""

    directory: str | None
    policy: RetentionPolicy
    incarnation: int = 0
    """The id of the node's data directory. It changes when the log may have been cut."""
    last_index: int = 0
    """The end of the log when the node started."""
    reset: bool = False
    """Delete the files first."""
    is_only_copy: bool = False
    """Whether no peer has the records. `reset` then keeps the files, for `timeball recover`."""
    has_history: bool = False
    """Whether there are entries that the node will not send again. An empty file is then damaged.
    Otherwise it may be what an earlier release has left of its first start."""


Counts = tuple[str, int, int, int, int]
"""A queue ("" for all), and its scheduled, leased, suspended and due executions."""
MAX_SAMPLE_MS = 3_600_000
"""The longest sample. An idle archive is written this often."""


class Sample(NamedTuple):
    """The backlog during a time in which it did not change."""

    from_ms: int
    through_ms: int
    counts: list[Counts]


class Write(Message, frozen=True):
    """Adds the rows of the entries above `after` and up to `through`. It may be repeated."""

    after: int
    after_ms: int
    through: int
    through_ms: int
    chunks: list[bytes] = []
    """Each is an encoded list of rows and packs."""
    now_ms: int = 0
    """The time by which records expire; 0 if none may expire yet."""
    queues: RetentionByQueue | None = None
    """None if unchanged."""
    backlog: list[Sample] = []
    behind: bool = False
    """Whether the next write is due already, so that indexing should wait."""
    compact: int = 0
    """What was deleted up to this entry is to leave the files."""
    erasures: list[Erasure] = []
    """The next ones after `Summary.erased`, of entries up to `through`."""


class Piece(Message, frozen=True):
    """Everything that an archive holds above `after` and up to `through`. Fills part of a gap."""

    after: int
    through: int
    rows: bytes = b""
    """Compressed; empty for none."""
    source: Literal["archived", "lost", "missing"] = "archived"
    """`lost`: the sender has only part of this range, and no node may have more. `missing`: it is a
    gap of the sender's too."""
    lost_ms: int = 0
    """If it is lost, the log time at the end of the lost range."""


class CopyBack(Message, frozen=True):
    """Adds the rows of peers' pieces that the archive lacks, at the start of its evicted range."""

    after: int
    through: int
    pieces: list[Piece]
    """Unless one of them is `archived`, the range is lost."""


class Salvage(Message, frozen=True):
    """Adds the rows that the archive lacks, at the end of a gap that no peer could fill."""

    gap: Gap
    chunk: bytes


class WriteBack(Message, frozen=True):
    """Adds the dead letters and failed workflows that the archive lacks; see `write_back`."""

    chunk: bytes
    """Their rows, oldest first."""
    now_ms: int
    is_last: bool


class Regain(Message, frozen=True):
    """Adds the rows of a peer's whole piece within a lost range, which is then no longer lost."""

    piece: Piece


class StatisticsPage(Message, frozen=True):
    """The statistics above the key `after`, as of a log index. Replaces those of the receiver."""

    after: CellKey
    cells: list[tuple[CellKey, bytes]]
    last: bool
    index: int
    """-1 while the sender has stored only part of an entry."""
    lost_through: int
    """The end of the sender's latest lost range."""
    unfit: bool = False
    """Whether the sender has a gap, so that its statistics are of no use."""


class KeepStatistics(Message, frozen=True):
    """Stops waiting for a peer's statistics."""


class Repair(Message, frozen=True):
    """Turns the surroundings of a damaged block into a gap."""

    block: int
    is_only_copy: bool = False
    """Whether no peer has the records. Only that block is then deleted, and it is lost."""


class Close(Message, frozen=True):
    """Closes the files."""


# Commands that read.


class Lookup(Message, frozen=True):
    """Finds an execution or, without a nominal time, the latest row of a job."""

    job: int
    nominal_ms: int | None


class LookupMany(Message, frozen=True):
    """Finds executions by job and nominal time. The reply's cursor counts those it has covered."""

    executions: list[tuple[int, int]]


class ListRuns(Message, frozen=True):
    """Lists the executions of a job by descending nominal time."""

    job: int
    before_nominal_ms: int
    limit: int


class Search(Message, frozen=True):
    """Lists matching executions by descending position."""

    wanted: Filter
    after: int | None
    limit: int


class ListNames(Message, frozen=True):
    """Lists the tasks and queues of recent days whose names contain `text`, in lower case."""

    text: str
    queue: str | None
    scope: tuple[str, ...] | None


class ListWorkflows(Message, frozen=True):
    """Lists matching workflows by descending id."""

    wanted: WorkflowFilter
    below: int
    limit: int


class ListSteps(Message, frozen=True):
    """Returns the first of the `STEPS` rows above the position `after`, and up to `through`."""

    after: int
    through: int
    outline: bool = False
    """Whether to leave out large results; see `storage.outlines`."""


class GroupDead(Message, frozen=True):
    """Groups matching dead letters."""

    wanted: Filter
    limit: int


class Summarize(Message, frozen=True):
    """Computes statistics."""

    query: StatisticsQuery
    unwritten: list[Sample] = []


class Export(Message, frozen=True, omit_defaults=True):
    """Asks for a `Piece` that begins after `after`, and ends at `through` or earlier."""

    after: int
    through: int
    for_backup: bool = False
    """Fail rather than leave out a letter that was still dead at `through`."""


class ExportStatistics(Message, frozen=True):
    """Asks for a `StatisticsPage`."""

    after: CellKey


# Replies.


Lacks = Literal["nothing", "successes", "dead letters"]


class Summary(Message, frozen=True):
    """The state of the archive after a change, which is durable."""

    index: int = 0
    time_ms: int = 0
    gaps: list[Gap] = []
    lost: list[Gap] = []
    adopting: CellKey | None = None
    """The key after which statistics are yet to be copied from a peer."""
    bytes: int = 0
    executions: int = 0
    oldest_ms: int = 0
    disk_low: bool = False
    busy: bool = False
    """Whether retention or indexing has more to do at once."""
    erased: int = 0
    """The entry of the latest erasure that a `Write` has brought."""
    evicted: Evicted | None = None
    lacks: Lacks = "nothing"
    """What was evicted, or may be by the next change. So no read can miss a record unnoticed."""
    dropped: dict[str, int] = {}
    """The dead letters that were deleted since the last summary, by `DROP_CAUSES`."""
    compacted: int = 0
    """The latest `Write.compact` that is done."""
    lost_to_damage: bool = False
    """Whether a damaged file is the cause of the latest loss."""
    damaged_copy: str = ""
    """The path of the damaged file that was set aside, while it exists."""
    fullness_pct: int = 0
    largest_queue: str = ""
    full_queues: list[str] = []
    """These three are as in `Archive`."""
    longest_keep_ms: int = 0
    """The longest age limit that a queue has of its own."""
    needs_write_back: bool = False
    """Whether memory may have dead letters or failed workflows that the archive lacks."""

    @property
    def needs_peers(self) -> bool:
        """Whether records or statistics are yet to be copied from a peer."""
        return bool(self.gaps) or self.evicted is not None or self.adopting is not None


class Found(Message, frozen=True):
    """Rows, and the cursor of the next ones."""

    rows: list[Row]
    next_after: int | None = None
    reached_ms: int = 0
    """If a search has a cursor: when the last execution that it has covered finished."""
    indexing: bool = False
    """Whether a search by content had to read blocks because they are not indexed yet."""


class Names(Message, frozen=True):
    """The reply to `ListNames`."""

    tasks: list[str]
    queues: list[str]


class Failure(Message, frozen=True):
    """The command changed nothing."""

    kind: Literal["corrupt", "error", "rejected", "long"]
    """After `error` the command may succeed later; after `rejected` it would fail again. A `long`
    read has exceeded the time of the `SHORT` reader."""
    detail: str
    block: int = 0
    """The damaged block, if the rest of the file may be intact."""


Update = (
    Write
    | Piece
    | CopyBack
    | Salvage
    | WriteBack
    | Regain
    | StatisticsPage
    | KeepStatistics
    | Repair
)
Change = Open | Update | Close
Read = (
    Lookup
    | LookupMany
    | ListRuns
    | Search
    | ListNames
    | ListWorkflows
    | ListSteps
    | GroupDead
    | Summarize
    | Export
    | ExportStatistics
)
Reply = Summary | Found | Names | DeadGroups | Statistics | Piece | StatisticsPage | Failure
