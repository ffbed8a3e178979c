"""Encodes the replicated state as a backup, while log entries continue to be applied."""

from collections.abc import Generator
from contextlib import closing

from timeball.client.messages.backup import STATE, BackupEncoder, BackupInfo, BackupStore
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.snapshot.writer import count_jobs


class StateReplaced(Exception):
    """The node installed a snapshot from the leader, so the backup cannot be continued."""


def export_state(
    state: StateMachine,
    *,
    cluster: str,
    node: str,
    version: str,
    now_ms: int,
    removed: tuple[str, ...] = (),
    continued: BackupEncoder | None = None,
) -> Generator[bytes]:
    """Yield a backup of the state as it is when the first piece is requested.

    Each piece takes bounded time and memory. Exhaust or close the generator. Raises StateReplaced.
    With the encoder `continued`, the caller adds the archive and the end.
    """
    stores = {use.id: use.store for use in state.store_uses.values()}
    info = BackupInfo(
        cluster=cluster,
        node=node,
        version=version,
        feature_level=state.level,
        index=state.applied_index,
        created_ms=now_ms,
        jobs=sum(queue.jobs for queue in state.queues.values()),
        archive=continued is not None,
        # A restore warns that the new cluster no longer refuses these nodes' certificates.
        removed=removed,
        stores=tuple(BackupStore(name, (one,)) for one, name in sorted(stores.items())),
    )
    encoder = continued or BackupEncoder()
    with closing(state.dump()) as snapshot:
        yield encoder.start(info)
        # The node goes on at each `yield`, and may replace its state by the leader's snapshot.
        while state.is_source_of(snapshot):
            chunk = next(snapshot, None)
            if chunk is None:
                if continued is None:
                    yield encoder.end()
                return
            yield encoder.frame(STATE, chunk, count_jobs(chunk)) if chunk else b""
    raise StateReplaced
