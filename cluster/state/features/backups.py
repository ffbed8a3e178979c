"""When a backup was last stored. Only the client that stored it knows, so it confirms that."""

from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import ConfirmBackup
from timeball.cluster.state.store import Store


def confirm_backup(store: Store, _: ConfirmBackup) -> int:
    """Record the present log time, and return it."""
    store.last_backup_ms = store.log_time_ms
    return store.last_backup_ms


def _records(store: Store) -> list[int]:
    return [store.last_backup_ms] if store.last_backup_ms else []


def _load(store: Store, time_ms: int) -> str | None:
    if not 0 < time_ms <= store.log_time_ms:
        return "the time of the last backup is out of range"
    store.last_backup_ms = time_ms
    return None


def _rewind(store: Store, _from_ms: int) -> None:
    store.last_backup_ms = min(store.last_backup_ms, store.log_time_ms)


FEATURE: Feature = Feature(
    rules={ConfirmBackup: confirm_backup},
    sections=(Section(54, feature_levels.CONFIRMED_BACKUPS, int, _records, _load),),
    rewind=_rewind,
)
