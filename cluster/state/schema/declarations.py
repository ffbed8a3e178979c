"""The stored forms of jobs and queues that are declared in code (decision 0033)."""

import msgspec

from timeball.cluster.state.schema.bounds import MAX_DURATION_MS, MAX_QUEUE_CHARS, MAX_REASON_CHARS
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS, LIMITS, QueueSettings
from timeball.cluster.state.schema.task_schedules import MAX_FORMER_QUEUES, Lineage

REMOVED = ""
"""The fingerprint of a declaration whose job was pruned."""
MAX_DECLARATIONS = 10_000
MAX_STORE_USES = 2_000
MAX_SUPERSEDED = 32
MAX_OTHER_QUEUES = 16
MAX_SUPERSEDED_LIMITS = 8
MAX_FINGERPRINT_CHARS = 32
MAX_MODULE_CHARS = 255
MAX_TASK_BYTES = 64 * 1024
MAX_APP_VERSIONS = 100
MAX_RECORDED_VERSIONS = 10
"""Of an app's versions, this many of the latest keep their declarations."""

KINDS = ("limit", "queue", "task", "schedule")
"""In the order in which they are applied: a job's cost must fit its limit."""
Subject = tuple[str, str, str]
"""What is declared: its kind, its name, and its queue ("" for a named limit)."""


def app_of(version: str) -> str:
    """Return the app in `APP@VERSION`."""
    return version.partition("@")[0]


def app_of_module(module: str) -> str:
    """Return the app in a declaration's `APP/MODULE`, or "" if it has none."""
    return module.rpartition("/")[0]


class Declaration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Which version of the code defines a named job. It outlives the job."""

    name: str
    queue: str
    module: str
    fingerprint: str
    # Old and new workers both declare during a deploy. These show that a worker has older code, so
    # that it does not undo the change.
    superseded: tuple[str, ...] = ()
    """The fingerprints that were in effect before, newest first."""
    # A job that is declared again, as after a rollback, gets its pause back from this.
    pause: str | None = None
    """The reason for its job's pause, if that job was removed while it was paused."""
    resume_ms: int = 0
    """When that pause ends by itself (level 19)."""
    moved_to: str = ""
    """The name that its schedule got, if it was removed by a move (level 23)."""
    may_move_back: bool = False
    """Whether that move was no prune's, so that this queue may yet turn out to be a region."""
    app_queue: str = ""
    """The default queue of its app, which tells two deployments of one app apart (level 23)."""
    other_queues: tuple[str, ...] = ()
    """Other queues of the program that declares it (level 24). Two services may share the names of
    their app and of a module, and then only their queues tell them apart.
    """

    def stored(self) -> tuple[object, ...]:
        """Return the fields as snapshots store them: without the trailing defaults."""
        # Here and below, the same state must give the same bytes as in a release without these
        # fields.
        fields = msgspec.structs.astuple(self)
        if self.other_queues:
            return fields
        if self.app_queue:
            return fields[:-1]
        if self.moved_to or self.may_move_back:
            return fields[:-2]
        if self.resume_ms:
            return fields[:-4]
        return fields[:-6] if self.pause is None else fields[:-5]

    def is_valid(self) -> bool:
        return (
            0 < len(self.name) <= MAX_QUEUE_CHARS
            and 0 < len(self.queue) <= MAX_QUEUE_CHARS
            and len(self.module) <= MAX_MODULE_CHARS
            and max(len(self.moved_to), len(self.app_queue)) <= MAX_QUEUE_CHARS
            and len(self.other_queues) <= MAX_OTHER_QUEUES
            and all(len(each) <= MAX_QUEUE_CHARS for each in self.other_queues)
            and len(self.pause or "") <= MAX_REASON_CHARS
            and len(self.fingerprint) <= MAX_FINGERPRINT_CHARS
            and len(self.superseded) <= MAX_SUPERSEDED
            and all(0 < len(each) <= MAX_FINGERPRINT_CHARS for each in self.superseded)
        )


class QueueDeclaration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The limits that an app's code gives a queue. An operator may have changed them since."""

    queue: str
    app: str = ""
    limits: QueueSettings = DEFAULT_QUEUE_SETTINGS
    """The defaults after a removal."""
    superseded: tuple[QueueSettings, ...] = ()
    """The limits that were declared before, newest first."""
    overrides: tuple[str, ...] = ()
    """The names of the limits that an operator has set, even to their declared values."""

    def stored(self) -> tuple[object, ...]:
        """Return the fields as snapshots store them: without `overrides`, if there are none."""
        fields = msgspec.structs.astuple(self)
        return fields if self.overrides else fields[:-1]

    @property
    def has_limits(self) -> bool:
        return self.limits != DEFAULT_QUEUE_SETTINGS

    def overridden_in(self, actual: QueueSettings) -> tuple[str, ...]:
        """Return the names of the declared limits for which an operator's value is in effect."""
        return tuple(name for name in self.overrides_in(actual) if getattr(self.limits, name))

    def overrides_in(self, actual: QueueSettings) -> tuple[str, ...]:
        """Return `overrides`, and the names of the other limits that differ in `actual`.

        An operator has set those before the queue was declared, or below `LASTING_OVERRIDES`.
        """
        differing = [name for name in LIMITS if getattr(self.limits, name) != getattr(actual, name)]
        return tuple(name for name in LIMITS if name in self.overrides or name in differing)


class _DeclaredOptions(msgspec.Struct, frozen=True):
    timeout_ms: int | None = None


class _TaskDefinition(msgspec.Struct, frozen=True):
    """The only part of the API's `TaskDefinition` that the state reads."""

    options: _DeclaredOptions = _DeclaredOptions()


class TaskDeclaration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A task as the code in effect declares it. `definition` is the API's, as MessagePack."""

    name: str
    queue: str
    app: str = ""
    fingerprint: str = REMOVED
    definition: bytes = b""
    sensitive: tuple[str, ...] = ()
    superseded: tuple[str, ...] = ()
    """The fingerprints that were in effect before, newest first."""
    lineage: Lineage | None = None  # feature level 18

    def stored(self) -> tuple[object, ...]:
        """Return the fields as snapshots store them: without `lineage`, if there is none."""
        fields = msgspec.structs.astuple(self)
        return fields[:-1] if self.lineage is None else fields

    def timeout_ms(self) -> int:
        """Return the timeout that the task gives its jobs (0: none)."""
        try:
            options = msgspec.msgpack.decode(self.definition, type=_TaskDefinition).options
        except ValueError, RecursionError:  # a rule calls this, and must not raise
            return 0
        return min(options.timeout_ms or 0, MAX_DURATION_MS)

    def is_valid(self) -> bool:
        return (
            0 < len(self.name) <= MAX_MODULE_CHARS
            and (self.lineage is None or len(self.lineage.former_queues) <= MAX_FORMER_QUEUES)
            and 0 < len(self.queue) <= MAX_QUEUE_CHARS
            and len(self.app) <= MAX_QUEUE_CHARS
            and max(len(self.definition), sum(map(len, self.sensitive))) <= MAX_TASK_BYTES
            and len(self.superseded) <= MAX_SUPERSEDED
            and max(map(len, (self.fingerprint, *self.superseded))) <= MAX_FINGERPRINT_CHARS
        )


class Variant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How some versions of an app declare a subject. Only the API reads the encoded `content`."""

    subject: Subject
    fingerprint: str
    """`REMOVED` if they are known to lack the subject."""
    content: bytes = b""
    versions: tuple[str, ...] = ()

    def is_valid(self) -> bool:
        return (
            self.subject[0] in KINDS
            and max(map(len, self.subject)) <= MAX_MODULE_CHARS
            and len(self.fingerprint) <= MAX_FINGERPRINT_CHARS
            # A variant that is stored already may arrive without content. Its rule checks that
            # case.
            and bool(self.fingerprint) == bool(self.content)
        )


class StoreUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The object store that an app's workers use for a queue: its id, and its name for messages."""

    queue: str
    app: str
    id: str
    store: str

    def is_valid(self) -> bool:
        texts = (self.app, self.id, self.store)
        return 0 < len(self.queue) <= MAX_QUEUE_CHARS and max(map(len, texts)) <= MAX_MODULE_CHARS
