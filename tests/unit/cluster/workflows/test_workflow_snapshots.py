"""A snapshot whose workflows are inconsistent is refused."""

import msgspec
import pytest
from msgspec.structs import replace

from support.workflows.state_driver import Driver, steps
from timeball.cluster.state.machine import SECTIONS, StateMachine
from timeball.cluster.state.model.workflows import WAITING
from timeball.cluster.state.snapshot import workflow_format as records
from timeball.cluster.state.snapshot.format import DECODERS, decode_frame
from timeball.cluster.state.snapshot.sections import END, WORKFLOWS


def load_with(kind, **changes):
    """Load a snapshot after changing the first record of a kind, or removing it."""
    driver = Driver()
    driver.create(*[f"m{n}" for n in range(3_000)])
    driver.upload(steps("x", "y"), size=1)
    driver.create("a")
    driver.succeed("a")
    assert driver.machine.workflows.busy
    chunks, found = [], False
    for chunk in driver.machine.dump():
        section, raw = decode_frame(chunk)
        if section not in (WORKFLOWS, END):
            chunks.append(chunk)
            continue
        content = DECODERS[section].decode(raw)
        places = [at for at, one in enumerate(content) if isinstance(one, kind)]
        if places and not found:
            found, at = True, places[0]
            content[at : at + 1] = [replace(content[at], **changes)] if changes else []
        if section == END and not changes:
            content[SECTIONS.at_level(driver.machine.level).index(WORKFLOWS)] -= 1
        chunks.append(msgspec.msgpack.encode((section, content)))
    assert found
    StateMachine().load(chunks)


@pytest.mark.parametrize(
    ("kind", "changes", "message"),
    [
        (records.StepRecord, {}, "are missing"),
        (records.StepRecord, {"state": WAITING}, "does not match its job"),
        (records.StepRecord, {"job": 0}, "does not match its job"),
        (records.SubgraphRecord, {"graph": 1}, "unknown graph"),
        (records.TaskRecord, {"task": (0, 7, 0, 0)}, "invalid task"),
        (records.BusyRecord, {}, "incomplete"),
        (records.EndedRecord, {}, "incomplete"),
        (records.DraftRecord, {}, "incomplete"),
    ],
)
def test_a_snapshot_that_would_strand_or_leak_a_workflow_is_refused(kind, changes, message):
    with pytest.raises(ValueError, match=message):
        load_with(kind, **changes)
