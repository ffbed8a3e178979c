"""Records what each version of an app declares, so that a rollback needs none of its workers.

Names such as commits have no order, so versions are ordered by their first declaration. A resume or
`deploy apply` moves one to the front. A version gets its place even if its declarations have no
room. While its name has no room either, only fingerprints decide.

Only what is in effect, or what the caller may put into effect, is recorded, so a rollback gives a
worker's key no further rights.
"""

from msgspec.structs import replace

from timeball.cluster.state.apply.durable.overdraft import fits_control
from timeball.cluster.state.apply.durable.pins import is_version
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.indexes.app_versions import VERSION_BYTES, variant_size
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.declarations import MAX_RECORDED_VERSIONS, Variant, app_of
from timeball.cluster.state.schema.operations import RecordVersion
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.store import Store

_PART = 8
"""The records may take the memory budget divided by this."""


def record_version(store: Store, operation: RecordVersion) -> ChangeStatus:
    """Skip a variant that has no content and is not stored, as making room may bring about."""
    known = store.declarations.versions
    version = operation.version
    app = app_of(operation.version)
    rank = -1 if operation.make_latest else known.rank(version)
    # A version beyond `MAX_RECORDED_VERSIONS` keeps only its place in the order.
    if not is_version(version) or rank >= MAX_RECORDED_VERSIONS:
        return ChangeStatus.INVALID

    def is_stored(variant: Variant) -> bool:
        return bool(known.declaring(app, variant.subject, variant.fingerprint))

    def assign(variant: Variant, versions: tuple[str, ...]) -> None:
        if versions and (variant.is_valid() or is_stored(variant)):
            known.assign(replace(variant, versions=versions))

    new = [one for one in (*operation.variants, *operation.replaced) if not is_stored(one)]
    # A stored variant costs nothing more: its size has room for all versions that may share it.
    growth = sum(map(variant_size, new))
    if known.rank(version) < 0:  # the version is new too
        growth += VERSION_BYTES
    if growth and not _make_room(store, app, growth, rank):
        return ChangeStatus.NO_MEMORY
    if rank < 0:
        known.make_latest(version)
    for variant in operation.variants:
        assign(variant, (version,))
    # `replaced` was in effect before this version. Earlier versions that say nothing of a subject
    # get it, so that a rollback to them undoes the change.
    earlier = [
        x
        for x in known.order[app][known.rank(version) + 1 : MAX_RECORDED_VERSIONS]
        if known.is_recorded(x)
    ]
    for variant in operation.replaced:
        recorded = {name for one in known.variants(app, variant.subject) for name in one.versions}
        assign(variant, tuple(x for x in earlier if x not in recorded))
    return ChangeStatus.CHANGED


def has_room_for_version(store: Store) -> bool:
    """Return whether a new version can get its place in the order, without its declarations."""
    size = store.declarations.versions.size + VERSION_BYTES
    return size <= store.memory.limit // _PART and fits_control(store, VERSION_BYTES)


def _make_room(store: Store, app: str, size: int, rank: int) -> bool:
    """Forget the app's oldest versions if necessary, but never the one directly before `rank`."""
    known = store.declarations.versions
    max_size = store.memory.limit // _PART - size
    if max_size < 0 or not fits_control(store, size):
        return False
    # The version that precedes this one is spared, because a rollback most likely goes there.
    for version in reversed(known.order.get(app, ())[rank + 2 : MAX_RECORDED_VERSIONS]):
        if known.size > max_size:
            known.forget(version)
    return known.size <= max_size


def _records(store: Store) -> list[str | Variant]:
    known = store.declarations.versions
    records: list[str | Variant] = []
    for app, order in known.order.items():
        # Loading puts each version in front, and a variant needs its versions to be known.
        records += [*reversed(order), *known.of_app(app)]
    return records


def _load(store: Store, record: str | Variant) -> str | None:
    known = store.declarations.versions
    if isinstance(record, str):
        if not is_version(record) or known.rank(record) >= 0:
            return f"the version {record!r} is invalid or appears twice"
        known.make_latest(record)
    elif not record.is_valid() or min(map(known.rank, record.versions), default=-1) < 0:
        return f"a version's declaration of {record.subject[1]!r} is invalid"
    else:
        known.assign(record)
    return None


FEATURE: Feature = Feature(
    rules={RecordVersion: record_version},
    sections=(Section(48, feature_levels.VERSIONED_DECLARATIONS, str | Variant, _records, _load),),
)
