"""The retry policy and the options that the jobs of a batch share are handled once."""

import pytest
from msgspec.structs import replace

from support.archive.history_nodes import HistoryNodes
from support.fixtures import Log
from support.raft_harness import virtual
from timeball.client import Debounce, Every, InvalidRequest, NewJob, Retry
from timeball.cluster.api.endpoints.jobs import sharing_settings
from timeball.cluster.state.schema import definitions, feature_levels, operations
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Options, RetryPolicy

TASK = Options(task="send", tags=("a",), requires=("gpu",))
DEBOUNCED = Options(debounce=definitions.Debounce(b"digest", 500))


def batch(*settings):
    jobs = [operations.NewJob("q", b"\x01", retry=retry, options=one) for retry, one in settings]
    return operations.CreateJobs("r1", jobs)


def applied(operation):
    log = Log()
    log.apply(operations.RaiseLevel(feature_levels.FIRST_LEVEL, feature_levels.SUPPORTED_LEVEL))
    (result,) = log.apply(operation)
    statuses = [one.status for one in result.jobs]
    return statuses, list(log.machine.dump()), log.machine.memory.used


@pytest.mark.parametrize(
    ("settings", "last_status"),
    [
        ((RetryPolicy(2), TASK), CreateStatus.CREATED),
        ((RetryPolicy(2), None), CreateStatus.CREATED),
        ((None, DEBOUNCED), CreateStatus.MERGED),
        ((RetryPolicy(0), TASK), CreateStatus.INVALID),
        ((None, Options(tags=("b", "a"))), CreateStatus.INVALID),
    ],
)
def test_settings_that_are_logged_once_give_the_same_state(settings, last_status):
    each = batch(*[settings] * 50)
    once = sharing_settings(each)
    assert len(operations.encode_operation(once)) < len(operations.encode_operation(each)) * 0.7
    assert applied(once) == applied(each)
    assert applied(once)[0][-1] is last_status


def test_settings_stay_with_each_job_if_one_differs():
    for last in [(None, None), (RetryPolicy(2), TASK), (None, replace(TASK, task="other"))]:
        mixed = batch((None, TASK), (None, TASK), last)
        assert sharing_settings(mixed) == mixed


def test_invalid_settings_refuse_only_their_own_jobs():
    statuses, *_ = applied(batch((None, TASK), (RetryPolicy(0), TASK), (None, TASK)))
    assert statuses == [CreateStatus.CREATED, CreateStatus.INVALID, CreateStatus.CREATED]


@virtual
async def test_each_job_of_a_batch_is_parsed_as_if_it_were_alone(tmp_path):
    call = {"task": "send", "args": {"to": 1}}
    first = NewJob(queue="mail", payload=call, tags=("a",), retry=Retry(2), expires_after_ms=9_000)
    debounced = NewJob(queue="mail", payload=call, debounce=Debounce(delay_ms=60_000, per="to"))
    changes = [
        {},
        {"payload": call | {"task": "other"}},
        {"payload": 1},
        {"tags": ("b",)},
        {"retry": Retry(3)},
        {"expires_at": 4 * 10**12},
    ]
    jobs = [job for change in changes for job in (first, replace(first, **change))]
    jobs += [first, debounced, replace(debounced, payload=call | {"args": {"to": 2}})]
    async with HistoryNodes(tmp_path, keep=99) as nodes:
        client, state = nodes.client(), nodes.nodes["a"].group.state
        await nodes.wait(lambda: state.level >= feature_levels.SUPPORTED_LEVEL)

        def settings(created):
            return [(job.retry, job.options) for job in (state.job(int(c.job_id)) for c in created)]

        together = settings(await client.create_many(jobs))
        assert together == settings([(await client.create_many([job]))[0] for job in jobs])
        assert settings(await client.create_many([first] * 3)) == [together[0]] * 3
        late = replace(first, schedule=Every(interval_ms=60_000, jitter_ms=30_000))
        with pytest.raises(InvalidRequest, match=r"jobs\[1\]\.expires_after_ms"):
            await client.create_many([first, late])
