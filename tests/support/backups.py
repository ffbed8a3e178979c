"""Builds backups in memory, and restores them."""

from io import BytesIO

from timeball.cluster.backup.export import export_state
from timeball.cluster.backup.restore import fence_old_cluster, load_backup


def pieces_of(state):
    return export_state(state, cluster="old", node="a", version="0.3.0", now_ms=state.log_time_ms)


def backup_of(state) -> bytes:
    return b"".join(pieces_of(state))


def loaded(backup: bytes):
    return load_backup(BytesIO(backup))[1]


def restored(backup: bytes, generation: int = 1):
    state = loaded(backup)
    fence_old_cluster(state, generation)
    return state
