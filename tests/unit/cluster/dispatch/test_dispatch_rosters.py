"""The leader's rosters: after a failover, with a long backlog, and at the limit of profiles."""

from timeball.cluster.dispatch.claims.roster import Profile
from timeball.cluster.dispatch.claims.waiters import ClaimRequest
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import NewJob, Options
from timeball.cluster.state.schema.worker_profiles import MAX_PROFILES_PER_QUEUE
from timeball.cluster.state.store import Store

SEND = frozenset({"send"})


async def describe(world, worker, app, *tags, code="", stays=False):
    """Return whether the worker's profile was written."""
    workers, rosters = world.dispatcher.workers(), world.dispatcher.rosters()
    entry = workers.heard(worker, "q", 0)
    rosters.set_profile(entry, Profile(SEND, frozenset(tags), frozenset({app}), code))
    if (operation := rosters.to_record([entry])) is not None:
        await world.write(operation)
    if not stays:
        workers.remove(entry)
    return operation is not None


async def apps_claimed_by(world, app):
    request = ClaimRequest(
        queue="q", worker=app, request_id="", max_executions=5, wait_ms=100, lease_ms=10_000,
        tasks=SEND, apps=frozenset({app}),
    )  # fmt: skip
    claim = world.dispatcher.claim(request)
    await world.pass_ms(200)
    return [lease.execution.job.options.app for lease in claim.result()]


async def test_new_app_gets_none_of_a_backlog_that_a_new_leader_has_loaded(world):
    await describe(world, "w", "blog")
    for app, count in [("blog", 1_000)] * 3 + [("crm", 1)]:
        await world.create(*[NewJob("q", b"\xc0", options=Options(task="send", app=app))] * count)
    world.dispatcher.start(world.dispatcher.term + 1)
    await world.pass_ms(100)
    assert await apps_claimed_by(world, "crm") + await apps_claimed_by(world, "crm") == ["crm"]
    assert await apps_claimed_by(world, "blog") == ["blog"] * 5


async def test_many_deploys_do_not_drop_the_profile_of_an_app_without_workers(world):
    await describe(world, "w", "blog")
    for number in range(MAX_PROFILES_PER_QUEUE + 3):
        assert await describe(world, "w", "crm", f"version:crm@{number}")
    apps = [one.apps for one in world.state.worker_profiles]
    assert (len(apps), apps[0]) == (MAX_PROFILES_PER_QUEUE, ("blog",))


async def test_workers_that_run_side_by_side_do_not_keep_replacing_each_others_profile(world):
    fleet = [("old", "blog"), ("new", "blog"), ("other", "crm")] * 2
    written = [await describe(world, name, app, code=name, stays=True) for name, app in fleet]
    assert written == [True, False, True, False, False, False]
    await describe(world, "old", "blog", code="old")
    assert await describe(world, "new", "blog", code="new")


async def test_known_profiles_do_not_grow_with_the_workers_that_have_come_and_gone(world):
    workers, rosters = world.dispatcher.workers(), world.dispatcher.rosters()
    await describe(world, "w", "blog", stays=True)
    for number in range(500):
        entry = workers.heard(f"w{number}", "q", 0)
        rosters.set_profile(
            entry, Profile(SEND, frozenset({f"host:{number}"}), frozenset({"blog"}))
        )
        assert rosters.known("q", f"host:{number}")
        workers.remove(entry)
    assert len(rosters.known("q")) < 50
    assert not rosters.known("q", "host:100")


async def test_worker_that_began_with_a_heartbeat_is_no_longer_taken_to_have_every_task(world):
    await describe(world, "a", "blog", stays=True)
    world.dispatcher.workers().heard("b", "q", 0)
    assert {one.tasks for one in world.dispatcher.rosters().known("q")} == {SEND, None}
    await describe(world, "b", "blog", stays=True)
    assert {one.tasks for one in world.dispatcher.rosters().known("q")} == {SEND}


async def test_draining_version_does_not_offer_its_plain_task_names(world):
    await world.write(op.DrainVersion("blog@1", True))
    profile = Profile(SEND, frozenset({"version:blog@1"}))
    _, tasks = world.dispatcher.rosters().of("q").offer(profile)
    assert tasks == {"send (blog@1)", "send (draining)"}


async def test_task_whose_own_name_has_a_suffix_is_not_refused_for_ever(world):
    await world.write(op.DrainVersion("blog@1", True))
    await world.create(NewJob("q", b"\xc0", options=Options(task="send (draining)")))
    assert len(await world.claim(offered=["version:blog@1"], tasks=["send"])) == 1


def test_jobs_with_their_own_options_share_the_names_of_their_task_and_app():
    given = [Options(key, task=b"send".decode(), app=b"blog".decode()) for key in "ab"]
    assert given[0].app is not given[1].app
    first, second = map(Store().share_options, given)
    assert [first, second] == given
    assert first.task is second.task
    assert first.app is second.app
