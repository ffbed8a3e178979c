"""The snapshot section of the schedules that have ended; see `indexes.ended_schedules`."""

from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.model.records import Job, JobRecord
from timeball.cluster.state.model.schedule_records import rewind_record
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.store import Store


def _load(store: Store, record: JobRecord) -> str | None:
    ended = store.ended_schedules
    name = record.recurrence and record.recurrence.name
    if not name or name in store.names or name in ended.by_name or record.id in ended.by_id:
        return f"the ended schedule {record.id} is invalid or appears twice"
    ended.add(Job.from_record(record))
    return None


def _rewind(store: Store, _from_ms: int) -> None:
    for copy in store.ended_schedules.by_id.values():
        assert copy.recurrence is not None
        rewind_record(copy.recurrence, store.log_time_ms)


FEATURE: Feature = Feature(
    sections=(
        Section(
            57,
            feature_levels.ENDED_SCHEDULES,
            JobRecord,
            lambda store: (x.stored(None) for x in list(store.ended_schedules.by_name.values())),
            _load,
        ),
    ),
    rewind=_rewind,
)
