"""Snapshots, the archive and `repair-time` forget no field of any stored record.

The records come from a golden journal, and their fields are found by inspection. So a new field
needs no edit here, unless it is an exception that belongs in one of the lists, here or in
`support/record_fields.py`.
"""

import enum
import itertools
from collections import Counter, defaultdict, deque
from contextlib import ExitStack, contextmanager

import msgspec
import pytest

from compatibility.golden import record as golden
from support.record_fields import (
    NOT_IN_ARCHIVE,
    NOT_IN_SNAPSHOTS,
    SCALARS,
    ended_records,
    field_names,
    fields,
    find_fields,
    flatten,
    sample_states,
    set_value,
    value_of,
)
from timeball.bench.archive.searches import succeeded
from timeball.cluster.archive import packing, rebuild, rows
from timeball.cluster.archive.capture import Capture
from timeball.cluster.archive.interface import archived
from timeball.cluster.archive.rebuild import WorkflowBuilder
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Job, JobState, Runs
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.named_limits import LimitUse
from timeball.cluster.state.schema.operations import RewindLogTime, encode_entry
from timeball.cluster.state.snapshot.loader import LevelTooHigh

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000
PRESENT_MS = golden.EPOCH_MS - DAY_MS
"""The time to which a repair goes back. It is before everything in the journal."""


NOT_LOG_TIMES = fields(
    Deadlines="times",
    Declaration="resume_ms",
    Awaited="nominal_ms",
    AwaitedTime="time_ms",
    KeyState="held_until_ms check_ms",
    LimitDefinition="held_until_ms",
    Job="executions",
    Execution="nominal_ms due_ms",
    Recurrence="planned_ms passed_ms offset_ms live asked begun ran_early successes previous"
    " resume_ms resumed_ms skipping_ms",
    OccurrenceOutcome="first_ms last_ms",
    Timetable="start_ms until_ms catch_up_window_ms jitter_ms",
    Every="anchor_ms",
    Interval="anchor_ms",
    BegunInterval="anchor_ms begins_ms",
    Erasures="_recipients",
    At="times_ms",
    Options="expires_ms deadline_ms cleanup_timeout_ms",
    Definition="timeout_ms",
    NewJob="first_ms",
    IdempotencyKey="nominal_ms",
    MergedKey="nominal_ms",
    RowReceipt="nominal_ms",
    Debounce="max_wait_ms",
    ApiKey="expires_ms",
    KeyUse="longest_pause_ms",
    Workflow="started_by previous_success_ms scheduled_ms",
    Scheduled="time_ms previous_success_ms",
    StepEnd="nominal_ms",
    Example="nominal_ms",
    Sent="nominal_ms",
    Condition="for_ms",
    Checkpoint="until_ms child",
    SentRequest="nominal_ms",
    DurableIndex="askers",
    ExecutionTable="requests key_lender repeats_ms",
    Backfills="begun others repeats ended",
    EndedRun="nominal_ms",
    KeyHolders="_by_key _borrowers dead _dead_by_key",
    Parent="nominal_ms",
    QueueSettings="archive_keep_ms",
    AuditRetention="keep_ms",
    Batch="wait_ms",
)
"""Times that a user gave or that follow from those, and durations that are 0 in all samples."""


def _text_of(item: object) -> str:
    if isinstance(item, int):
        return str(int(item))  # an enum member may come back as its number
    return repr(item) if isinstance(item, SCALARS) else type(item).__name__


def _describe(value: object) -> tuple[str, ...]:
    """The order in a dict or set does not count at any depth: it may depend on string hashes."""
    if isinstance(value, list | tuple | deque):
        return tuple(text for item in value for text in _describe(item))
    texts = [_text_of(item) for item in flatten(value)]
    return tuple(sorted(texts) if isinstance(value, set | frozenset | dict | Runs) else texts)


def values_of(records: list, field: str) -> Counter:
    """Count the values of a field. A nested record stands for itself by its class's name."""
    return Counter(_describe(value_of(record, field)) for record in records)


def other_values(value: object) -> list[object]:
    """Values to try in place of this one. The type of None or an empty collection is a guess."""
    if isinstance(value, enum.Enum):
        return [member for member in type(value) if member is not value]
    if isinstance(value, bool):
        return [not value]
    steps = [1, 0.5, "x", b"x"]
    if value is None:
        return [*steps, True, (1, 1)]
    if isinstance(value, dict):
        return [{key: item} for key in (1, "x") for item in steps]
    if isinstance(value, list | tuple | deque):
        return [type(value)([*value, item]) for item in (*steps, (1, 1), (1, 1, 1, 1), ("x", "x"))]
    return [value + step for step in steps if type(step) is type(value)]


def lost_fields(states, select, transfer, skip) -> set[str]:
    """The fields that differ between the records of `select(state)` and `transfer(state)`."""
    lost, values, holders = set(), defaultdict(set), {}
    for state in states:
        after = find_fields(transfer(state), skip)
        for field, records in find_fields(select(state), skip).items():
            before = values_of(records, field)
            if before != values_of(after[field], field):
                lost.add(field)
            values[field] |= before.keys()
            holders[field] = state, records
    assert holders
    # A field that has one value everywhere, as a new one has, may just have got its default back.
    constant = [field for field in values if len(values[field]) == 1]
    return lost | {
        field
        for field in constant
        if can_be_forgotten(field, holders[field][1][0])
        and not keeps_a_change(field, *holders[field], transfer, skip)
    }


def can_be_forgotten(field: str, record: object) -> bool:
    """The loss of a nested record shows in its own fields, and msgspec writes a struct whole."""
    if not all(isinstance(item, SCALARS) for item in flatten(value_of(record, field))):
        return False
    return not isinstance(record, msgspec.Struct) or hasattr(record, "stored")


def keeps_a_change(field, state, records, transfer, skip) -> bool:
    for record in list({id(one): one for one in records}.values())[-3:]:
        original = value_of(record, field)
        for value in other_values(original):
            try:
                set_value(record, field, value)
                after = find_fields(transfer(state), skip)[field]
                if values_of([record], field).keys() <= values_of(after, field).keys():
                    return True
            except TypeError, AttributeError, msgspec.ValidationError:
                continue  # a wrong guess of the type
            except (ValueError, LevelTooHigh) as refusal:
                if refusal.__cause__ is None:  # the value has reached the loader's checks
                    return True
            finally:
                set_value(record, field, original)
    return False


def times_ahead(roots, skip) -> set[str]:
    """The fields that hold a time after the present, whatever their names are."""
    return {
        field
        for field, records in find_fields(roots, skip).items()
        for record in records
        for item in flatten(value_of(record, field))
        if type(item) is int and PRESENT_MS < item < 1.5 * PRESENT_MS
    }


@contextmanager
def unused_times_set(roots, skip):
    """Put a log time into each field named `*_ms` that is 0 everywhere, as a new one is."""
    with ExitStack() as undo:
        for field, records in find_fields(roots, skip).items():
            unused = field.endswith("_ms") and all(value_of(one, field) == 0 for one in records)
            for record in records if unused and field not in NOT_LOG_TIMES else ():
                undo.callback(set_value, record, field, value_of(record, field))
                set_value(record, field, golden.EPOCH_MS)
        yield


def whole_state(state):
    return [state._store]


def reloaded(state):
    copy = StateMachine()
    copy.load(list(state.dump()))
    return copy


def through_archive(state, repaired_to_ms=2**62):
    return [archive_and_rebuild(state, one, repaired_to_ms) for one in ended_records(state)]


def archive_and_rebuild(state, record, repaired_to_ms):
    time_ms = state.log_time_ms if isinstance(record, Job) else record.finished_ms
    capture = Capture(1, time_ms, state.keys, state.workflows)
    if isinstance(record, Workflow):
        capture.workflow(record)
    else:
        capture.finished([record], set())
    written = rows.encode([row for part in capture.parts for row in part.rows])
    first, *others = rows.decode_rows(written)
    first.finished_ms = min(first.finished_ms, repaired_to_ms)  # as the storage repairs a row
    if not isinstance(record, Workflow):
        return rebuild.job_of(first) if first.state == rows.JOB else archived(first).execution
    builder = WorkflowBuilder(first)
    for row in others:
        builder.add(row)
    return builder.workflow


@pytest.fixture(scope="module")
def states():
    return sample_states()


def test_the_sampled_states_have_records_in_every_snapshot_section(states):
    counts = [msgspec.msgpack.decode(list(state.dump())[-1])[1] for state in states]
    assert all(any(section) for section in itertools.zip_longest(*counts))


def test_a_snapshot_keeps_every_field(states):
    def transfer(state):
        return whole_state(reloaded(state))

    lost = lost_fields(states, whole_state, transfer, NOT_IN_SNAPSHOTS)
    assert not lost, f"a snapshot loses {sorted(lost)}"


def test_the_archive_keeps_every_field(states):
    lost = lost_fields(states, ended_records, through_archive, NOT_IN_ARCHIVE)
    assert not lost, f"the archive loses {sorted(lost)}"


def test_repair_time_sets_back_every_log_time_in_the_state(states):
    copies = [reloaded(state) for state in states]
    stores = [copy._store for copy in copies]
    with unused_times_set(stores, NOT_IN_SNAPSHOTS):
        for copy in copies:
            entry = encode_entry(copy.log_time_ms, [RewindLogTime(PRESENT_MS)])
            assert copy.apply(copy.applied_index + 1, entry).results[0] > DAY_MS
        ahead = times_ahead(stores, NOT_IN_SNAPSHOTS) - NOT_LOG_TIMES
    assert not ahead, f"rewind {sorted(ahead)}, or list them in NOT_LOG_TIMES"


def test_repair_time_sets_back_every_log_time_in_the_archive(states):
    with unused_times_set(
        [one for state in states for one in ended_records(state)], NOT_IN_ARCHIVE
    ):
        rebuilt = [record for state in states for record in through_archive(state, PRESENT_MS)]
        ahead = times_ahead(rebuilt, NOT_IN_ARCHIVE) - NOT_LOG_TIMES
    assert not ahead, f"rewind {sorted(ahead)}, or list them in NOT_LOG_TIMES"


def ordinary_success():
    job = Job(7, "q", b"\x01", PRESENT_MS, DEFAULT_POLICY, 5, "", 0, "", Runs())
    job.state = JobState.COMPLETED
    return succeeded(job, "w", PRESENT_MS + 99)


def captured(execution, templates):
    """The items for an execution, and what a reader gets from them."""
    state = StateMachine()
    capture = Capture(1, execution.finished_ms, state.keys, state.workflows, templates)
    capture.finished([execution], set())
    items = rows.decode_items(rows.encode(capture.parts[0].rows))
    row = rows.unpack(items)[0]
    return items[0], msgspec.structs.replace(row, body=archived(row).record)


def test_jobs_that_differ_only_in_their_limits_share_a_template():
    templates, execution = packing.Templates(), ordinary_success()
    for key in range(packing.FREQUENT + 1):
        execution.job.options = Options(task="t", limits=(LimitUse("api", str(key), key),))
        item, row = captured(execution, templates)
    assert isinstance(item, rows.Pack)
    assert row == captured(execution, None)[1]


def test_packed_row_keeps_every_field(states):
    """Each field of an ordinary success gets other values, also those that real records have."""
    templates, execution = packing.Templates(), ordinary_success()
    for _ in range(packing.FREQUENT):
        item, _ = captured(execution, templates)
    assert isinstance(item, rows.Pack)
    # Another test may have left a failed dump, which holds generators.
    real = find_fields([state._store for state in states], fields(Store="dump"))
    untried = set()
    for record in (execution, execution.job, execution.latest):
        for field in fields(**{type(record).__name__: " ".join(field_names(type(record)))}):
            original = value_of(record, field)
            others = [one for one in (value_of(r, field) for r in real[field]) if one != original]
            untried.add(field)
            for value in [*other_values(original), *others[:20]]:
                try:
                    set_value(record, field, value)
                    _, expected = captured(execution, None)
                except TypeError, AttributeError, IndexError, msgspec.ValidationError:
                    continue  # a wrong guess of the type
                else:
                    untried.discard(field)
                    for _ in range(packing.FREQUENT):  # with the old template, and with its own
                        assert captured(execution, templates)[1] == expected, field
                finally:
                    set_value(record, field, original)
                    captured(execution, templates)
    assert not untried
