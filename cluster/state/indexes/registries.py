"""The small collections of the state that count their own bytes for the memory budget."""

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

from timeball.cluster.state.indexes.app_versions import AppVersions
from timeball.cluster.state.indexes.listings import SortedNames
from timeball.cluster.state.model.counts import remove_from
from timeball.cluster.state.model.sizes import profile_bytes, string_bytes
from timeball.cluster.state.schema.api_keys import ApiKey, KeyUse
from timeball.cluster.state.schema.bulk import MAX_KEPT, RUNNING, BulkAction, BulkRequest
from timeball.cluster.state.schema.declarations import (
    Declaration,
    QueueDeclaration,
    TaskDeclaration,
)
from timeball.cluster.state.schema.outbox import RELEASED_KEPT, RowReceipt
from timeball.cluster.state.schema.worker_profiles import (
    APP_TAG,
    MAX_PROFILE_BYTES,
    ProfileKey,
    WorkerProfile,
)

_KEY_BYTES = 600

_ACTION_BYTES = 3_000

_DECLARATION_BYTES = 400

_RECEIPT_BYTES: Final = 280


class ApiKeys:
    """The stored API keys, including revoked and expired ones. Names and digests are unique."""

    def __init__(self) -> None:
        self._by_name: dict[str, ApiKey] = {}
        self._by_digest: dict[bytes, ApiKey] = {}
        self.uses: dict[bytes, KeyUse] = {}
        """The use of each stored key, by its digest."""
        self._names = SortedNames()
        self.size = 0
        """Their bytes in the memory budget."""

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[ApiKey]:
        """Iterate over the current keys by name, unaffected by later changes."""
        return iter([self._by_name[name] for name in self._names])

    def named(self, name: str) -> ApiKey | None:
        return self._by_name.get(name)

    def used(self) -> list[tuple[ApiKey, KeyUse]]:
        """Return the keys whose use is recorded, in no particular order."""
        return [(self._by_digest[digest], use) for digest, use in self.uses.items()]

    def with_digest(self, digest: bytes) -> ApiKey | None:
        return self._by_digest.get(digest)

    def after(self, name: str, limit: int) -> list[ApiKey]:
        """Return the first `limit` keys whose names sort after `name`."""
        return [self._by_name[each] for each in self._names.after(name, limit)]

    def put(self, key: ApiKey) -> None:
        """Add a key, replacing any that has its name."""
        # A revocation or a repair of time puts the same key again, and `remove` would drop its use.
        use = self.uses.get(key.digest)
        if key.name in self._by_name:
            self.remove(key.name)
        if use is not None:
            self.uses[key.digest] = use
        self._by_name[key.name] = self._by_digest[key.digest] = key
        self._names.add(key.name)
        self.size += _key_size(key)

    def remove(self, name: str) -> None:
        """Remove a key, which must be present."""
        self.size -= _key_size(self._by_name[name])
        self.uses.pop(self._by_name[name].digest, None)
        del self._by_digest[self._by_name.pop(name).digest]
        self._names.remove(name)


def _key_size(key: ApiKey) -> int:
    return _KEY_BYTES + sum(map(string_bytes, (key.name, *key.queues)))


class WorkerProfiles:
    """What the workers of each queue can run, oldest first."""

    def __init__(self) -> None:
        self._by_key: dict[ProfileKey, WorkerProfile] = {}
        self.size = 0
        """Their bytes in the memory budget."""

    def __iter__(self) -> Iterator[WorkerProfile]:
        return iter(list(self._by_key.values()))

    def are_apart(self, queue: str, app: str, other: str) -> bool:
        """Return whether two apps' tasks of one name are different tasks.

        They are the same if a worker takes the jobs of both, as that of a renamed app does.
        """
        if not app or not other or app == other:
            return False
        for profile in self._by_key.values():
            takes = [x in profile.apps or APP_TAG + x in profile.tags for x in (app, other)]
            if profile.queue == queue and all(takes):
                return False
        return True

    def put(self, profile: WorkerProfile) -> None:
        """Replace the profile that has the same key. Without room, only remove that."""
        self.discard(profile.key)
        # The leader drops other profiles to make room, so this is only a safeguard.
        if self.size + profile_bytes(profile) <= MAX_PROFILE_BYTES:
            self._by_key[profile.key] = profile
            self.size += profile_bytes(profile)

    def discard(self, key: ProfileKey) -> None:
        if key in self._by_key:
            self.size -= profile_bytes(self._by_key.pop(key))


class BulkActions:
    """The running bulk actions and the latest that have ended, by id, oldest first."""

    def __init__(self) -> None:
        self._by_id: dict[int, BulkAction] = {}
        self.running: dict[int, BulkAction] = {}
        self.size = 0
        """Their bytes in the memory budget."""

    def __iter__(self) -> Iterator[BulkAction]:
        """Iterate over a copy, which later changes do not affect."""
        return iter(list(self._by_id.values()))

    def get(self, action_id: int) -> BulkAction | None:
        """Return an action; None if it never existed or has been forgotten."""
        return self._by_id.get(action_id)

    def put(self, action: BulkAction) -> None:
        """Store a new action, or the progress of a known one."""
        if (known := self._by_id.get(action.id)) is not None:
            self.size -= _action_size(known.request)
        self.size += _action_size(action.request)
        self._by_id[action.id] = action
        if action.state == RUNNING:
            self.running[action.id] = action
        else:
            self.running.pop(action.id, None)
        if len(self._by_id) > MAX_KEPT:
            self._forget_oldest_ended()

    def make_room(self, request: BulkRequest, max_bytes: int) -> bool:
        """Forget ended actions until a new one fits. Return False if running ones leave no room."""
        room = max_bytes - _action_size(request)
        # With none running, an action is accepted whatever its size, because it may free memory.
        if self.running and sum(_action_size(one.request) for one in self.running.values()) > room:
            return False
        while self._by_id and self.size > room:
            self._forget_oldest_ended()
        return True

    def _forget_oldest_ended(self) -> None:
        oldest = next(one for one in self._by_id if one not in self.running)
        self.size -= _action_size(self._by_id.pop(oldest).request)


def _action_size(request: BulkRequest) -> int:
    return _ACTION_BYTES + sum(map(string_bytes, (request.filter, *request.scope)))


class TaskDeclarations:
    """The declared tasks, by name and queue."""

    def __init__(self) -> None:
        self._by_name: dict[str, dict[str, TaskDeclaration]] = {}
        self.count = self.size = 0
        self.sensitive: dict[str, dict[str, tuple[str, ...]]] = {}
        """The sensitive arguments by name and queue, for names that have any in some queue."""
        self.changes = 0
        """Counts the changes. It is not stored."""
        self._taking_over: dict[str, list[TaskDeclaration]] = {}

    def __iter__(self) -> Iterator[TaskDeclaration]:
        return iter([one for by_queue in self._by_name.values() for one in by_queue.values()])

    def named(self, name: str) -> dict[str, TaskDeclaration]:
        """Return the tasks of a name, by queue."""
        return self._by_name.get(name, {})

    def taking_over(self, name: str) -> list[TaskDeclaration]:
        """Return the tasks that had this name until a rollback."""
        return self._taking_over.get(name, [])

    def add(self, task: TaskDeclaration) -> None:
        """Store a task whose queue has no other of its name."""
        if task.lineage is not None and task.lineage.takes_over:
            self._taking_over.setdefault(task.lineage.takes_over, []).append(task)
        self.changes += 1
        self._by_name.setdefault(task.name, {})[task.queue] = task
        self._index_sensitive(task.name)
        self.count += 1
        self.size += task_size(task)

    def remove(self, task: TaskDeclaration) -> None:
        if task.lineage is not None and (name := task.lineage.takes_over):
            self._taking_over[name].remove(task)
            if not self._taking_over[name]:
                del self._taking_over[name]
        self.changes += 1
        remove_from(self._by_name, task.name, task.queue)
        self._index_sensitive(task.name)
        self.count -= 1
        self.size -= task_size(task)

    def _index_sensitive(self, name: str) -> None:
        by_queue = {queue: task.sensitive for queue, task in self.named(name).items()}
        # Queues without sensitive arguments are listed too, because an unlisted queue gets the
        # names of all queues.
        if any(by_queue.values()):
            self.sensitive[name] = by_queue
        else:
            self.sensitive.pop(name, None)


def task_size(task: TaskDeclaration) -> int:
    """Return a declared task's bytes in the memory budget."""
    texts = (task.name, task.queue, task.app, task.fingerprint, *task.sensitive, *task.superseded)
    size = 2 * _DECLARATION_BYTES + len(task.definition) + sum(map(string_bytes, texts))
    if (lineage := task.lineage) is not None:
        texts = (*lineage.scope, *lineage.former_queues, lineage.takes_over, lineage.app_queue)
        size += sum(map(string_bytes, texts)) + sum(map(len, lineage.baseline or ()))
    return size


class Declarations:
    """What the cluster remembers about the jobs, queues and tasks that are declared in code.

    Those of jobs are found by name and by module, and iterated in the order of their changes.
    """

    def __init__(self) -> None:
        self._by_name: dict[str, Declaration] = {}
        self._by_module: dict[str, set[str]] = {}
        self.size = 0
        """Their bytes in the memory budget."""
        self.queues: dict[str, QueueDeclaration] = {}
        """Those of queues, by name. The store counts their bytes."""
        self.tasks = TaskDeclarations()
        self.versions = AppVersions()

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[Declaration]:
        """Iterate over a copy, which later changes do not affect."""
        return iter(list(self._by_name.values()))

    def get(self, name: str) -> Declaration | None:
        return self._by_name.get(name)

    def of_module(self, module: str) -> list[Declaration]:
        """Return a module's declarations, sorted by name."""
        return [self._by_name[name] for name in sorted(self._by_module.get(module, ()))]

    def put(self, declaration: Declaration) -> None:
        """Store a declaration in place of the one with its name."""
        self.discard(declaration.name)
        self._by_name[declaration.name] = declaration
        self.size += _declaration_size(declaration)
        self._by_module.setdefault(declaration.module, set()).add(declaration.name)

    def discard(self, name: str) -> None:
        if (declaration := self._by_name.pop(name, None)) is not None:
            self.size -= _declaration_size(declaration)
            names = self._by_module[declaration.module]
            names.remove(name)
            if not names:
                del self._by_module[declaration.module]


def _declaration_size(declaration: Declaration) -> int:
    texts = (declaration.name, declaration.queue, declaration.module, declaration.fingerprint)
    pause = () if declaration.pause is None else (declaration.pause,)
    lists = (*declaration.superseded, *declaration.other_queues)
    return _DECLARATION_BYTES + sum(map(string_bytes, (*texts, *lists, *pause)))


class RowReceipts:
    """The receipts of outbox rows by key: all that are held, and the latest that were released.

    Neither time nor a lack of memory removes one that is held.
    """

    def __init__(self) -> None:
        self.held: dict[str, RowReceipt] = {}
        self.released: OrderedDict[str, RowReceipt] = OrderedDict()
        self.size = 0

    def all(self) -> list[RowReceipt]:
        """Return the receipts in an order in which `put` rebuilds this index."""
        return [*self.held.values(), *self.released.values()]

    def find(self, key: str) -> RowReceipt | None:
        """Return the receipt of a row, if it is held or was released recently."""
        return self.held.get(key) or self.released.get(key)

    def put(self, receipt: RowReceipt) -> None:
        """Add a receipt, or replace the one with its key."""
        if (self.held.pop(receipt.key, None) or self.released.pop(receipt.key, None)) is None:
            self.size += _RECEIPT_BYTES + string_bytes(receipt.key)
        (self.released if receipt.released_index else self.held)[receipt.key] = receipt
        if len(self.released) > RELEASED_KEPT:
            key, _ = self.released.popitem(last=False)
            self.size -= _RECEIPT_BYTES + string_bytes(key)

    def forgotten_index(self) -> int:
        """Return an index such that every receipt that was released after it is still here."""
        if len(self.released) < RELEASED_KEPT:
            return 0
        # A send that was read before this index might repeat a forgotten row, and is refused.
        return next(iter(self.released.values())).released_index
