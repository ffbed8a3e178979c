"""Tables survive the archive and a restore."""

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from support.workflows.durable_driver import identity
from timeball.client import NewJob, Retry
from timeball.cluster.backup.restore import fence_old_cluster
from timeball.cluster.state.archived.dead_letters import letters_moved, staging
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.durable import CheckpointWrite, WriteStatus
from timeball.cluster.state.schema.results import ChangeStatus


@pytest.mark.slow
@virtual
async def test_dead_letter_whose_table_exceeds_a_log_entry_is_replayed(history_nodes):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    run = await Run.start(client, retry=Retry(1))
    values = {f"part {number}": f"{number:02}" * 30_000 for number in range(24)}
    for name, value in values.items():
        assert (await run.write(name, value=value)).verdict == "accepted"
    await run.fail()
    assert not nodes.in_memory(run.id)
    assert (await client.replay([run.id]))[0].status == "replayed"
    assert {name: one.value for name, one in (await Run.claim(client)).stored.items()} == values


@virtual
async def test_large_letter_takes_no_memory_after_a_bulk_retry_without_room(history_nodes):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    run = await Run.start(client, retry=Retry(1))
    for number in range(5):
        await run.write(f"part {number}", value="x" * 60_000)
    await run.fail()
    await nodes.configure("mail", max_pending=1)
    waiting = await client.create(queue="mail")
    memory = nodes.nodes["a"].group.state.memory
    before = memory.used

    action = await client.wait_for_bulk((await client.start_bulk("retry", queue="mail")).bulk_id)
    await nodes.pass_ms(100)

    assert (action.state, action.changed) == ("finished", 0)
    assert memory.used < before + 10_000
    await client.cancel(waiting.job_id)
    assert (await client.replay([run.id]))[0].status == "replayed"
    assert len((await Run.claim(client)).stored) == 5


@pytest.mark.parametrize("keep", [0, 1], ids=["child archived", "child in memory"])
@virtual
async def test_archived_parent_gets_the_result_of_a_child_that_ended_later(history_nodes, keep):
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    run = await Run.start(client, retry=Retry(1))
    await run.write("ship", "call", job=NewJob(queue="ships"))
    await run.fail()
    await nodes.run(error="Other")
    assert not nodes.in_memory(run.id)
    child = await Run.claim(client, "ships")
    await child.complete("shipped")
    assert nodes.in_memory(child.id) == bool(keep)
    await client.replay([run.id])
    assert (await Run.claim(client)).stored["ship"].value == "shipped"


def test_replay_is_outdated_if_another_record_was_staged_since(driver):
    parts, reference = staging(bytes(300_000))
    assert not driver.apply(parts[1]), "a part is accepted only in its turn"
    driver.apply(*parts, *staging(b"another")[0])
    driver.check()
    replay = op.ReplayArchived(letters_moved(driver.machine.counters), [(1, 1, 1, reference)])
    assert driver.apply(replay) is ChangeStatus.OUTDATED


def test_restore_keeps_tables_and_waits_and_voids_the_old_tokens(driver):
    sleeper, runner = driver.submit(), driver.submit()
    driver.sleep(sleeper, "nap", 5_000)
    driver.suspend(sleeper, "nap")
    driver.write(runner, "a", value=b"\x01")
    old = driver.lease(runner)
    driver.reload()
    assert fence_old_cluster(driver.machine, 1) == 1
    sleeper, runner = (driver.machine.execution(*identity(one)) for one in (sleeper, runner))
    assert (sleeper.suspended, sleeper.due_ms) == (True, driver.now_ms + 5_000)
    (written,) = driver.apply(op.WriteCheckpoints([CheckpointWrite(*old, "b")]))
    assert written.status is WriteStatus.STALE
    assert driver.write(runner, "a").checkpoint.value == b"\x01"


@virtual
async def test_resumptions_are_numbered_apart_from_attempts_after_leases_are_dropped(history_nodes):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    run = await Run.start(client)
    for lease in range(1, 40):
        await (run.fail(retry_after_ms=0) if lease in (3, 37) else run.suspend(delay_ms=1))
        run = await Run.claim(client)
    await run.complete()
    assert not nodes.in_memory(run.id)
    view = await client.execution(run.id)
    numbers = [(one.attempt, one.resumption) for one in view.attempts]
    assert numbers[:2] == [(1, 2), (2, 15)]
    assert numbers[-4:] == [(2, 35), (3, 0), (3, 36), (3, 37)]
    assert view.attempts_used == run.delivery.attempt == 3


@virtual
async def test_dropped_failures_are_not_taken_for_resumptions(history_nodes):
    client = await history_nodes().ready()
    run = await Run.start(client, retry=Retry(50))
    for _ in range(30):
        await run.fail(retry_after_ms=0)
        run = await Run.claim(client)
    view = await client.execution(run.id)
    assert [(one.attempt, one.resumption) for one in view.attempts] == [
        (number, 0) for number in range(7, 32)
    ]
