"""The leader cancels executions at their deadlines, and offers no paused one to a claim."""

from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import SetPaused


async def limited(world, ms):
    return world.execution(await world.job(options=Options(deadline_ms=ms)))


async def test_waiting_and_leased_jobs_are_cancelled_exactly_at_their_deadlines(world):
    leased = await limited(world, 1_000)
    await world.claim()
    waiting = await limited(world, 1_000)
    await world.pass_ms(999)
    assert (leased.reason, waiting.reason) == ("", "")
    await world.pass_ms(1)
    assert leased.cancel_requested
    assert waiting.finished_ms == world.now_ms
    assert world.dispatcher.ready_depth("q") == 0


async def test_new_leader_enforces_past_and_future_deadlines(world):
    runs = [await limited(world, ms) for ms in (500, 15_000, 40_000)]
    await world.lose_leadership()
    await world.pass_ms(20_000)
    await world.lead(2)
    await world.pass_ms(10)
    assert [run.missed_deadline for run in runs] == [True, True, False]
    await world.pass_ms(20_000)
    assert runs[2].missed_deadline


async def test_failed_proposal_of_a_deadline_is_repeated(world):
    run = await limited(world, 100)
    world.commit.error = Overloaded()
    await world.pass_ms(150)
    assert not run.missed_deadline
    world.commit.error = None
    await world.pass_ms(200)
    assert run.missed_deadline


async def test_paused_job_is_not_ready_under_any_leader_and_still_expires(world):
    hold = await world.job(options=Options(expires_after_ms=1_000))
    await world.write(SetPaused(*hold, True))
    assert world.dispatcher.ready_depth("q") == 0
    await world.lose_leadership()
    await world.lead(2)
    assert world.dispatcher.ready_depth("q") == 0
    await world.pass_ms(1_000)
    assert world.execution(hold).reason == "expired"
