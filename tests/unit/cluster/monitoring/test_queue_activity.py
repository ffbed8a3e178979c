"""Per-queue activity metrics: exact counts, valid output and a bounded number of labels."""

from prometheus_client.parser import text_string_to_metric_families

from timeball.cluster.monitoring.activity import QueueActivity
from timeball.cluster.monitoring.queue_metrics import LABELLED_QUEUES, OTHER_QUEUES
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import ExecutionState

SUCCESS = (EventKind.SUCCEEDED, ExecutionState.SUCCEEDED)


async def values(activity, name, by, **labels):
    text = (await activity.render()).decode()
    return {
        sample.labels[by]: sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name == f"timeball_queue_{name}" and labels.items() <= sample.labels.items()
    }


async def successes(activity):
    return await values(activity, "executions_total", "queue", outcome="succeeded")


async def test_queue_metrics_count_attempts_and_executions_by_outcome():
    activity = QueueActivity()
    activity.observe_transitions(
        {
            ("q", *SUCCESS): [10, 11],
            ("q", EventKind.FAILED, ExecutionState.SCHEDULED): [2_000],
            ("q", EventKind.EXPIRED, ExecutionState.DEAD): [30_000],
            ("q", EventKind.CANCELLED, ExecutionState.CANCELLED): [0],
            ("q", EventKind.WITHDRAWN, ExecutionState.SKIPPED): [0],
        }
    )
    attempts = await values(activity, "attempts_total", "outcome")
    assert attempts == {"succeeded": 2, "failed": 1, "expired": 1, "released": 0}
    executions = await values(activity, "executions_total", "outcome")
    assert executions.pop("deadline_exceeded") == 0
    assert executions == {"succeeded": 2, "dead": 1, "cancelled": 1, "skipped": 0}
    assert await values(activity, "attempt_duration_seconds_sum", "queue") == {"q": 2.021}


async def test_attempt_durations_are_counted_in_inclusive_histogram_buckets():
    activity = QueueActivity()
    for _ in range(700):
        activity.observe_transitions({("q", *SUCCESS): [11, 10, 4_000_000]})
    buckets = await values(activity, "attempt_duration_seconds_bucket", "le")
    assert [buckets[le] for le in ("0.01", "0.025", "3600.0", "+Inf")] == [700, 1400, 1400, 2100]


async def test_queues_beyond_the_label_limit_are_counted_under_one_shared_label():
    activity = QueueActivity()
    activity.observe_transitions({(f"q{n}", *SUCCESS): [1] for n in range(1_000)})
    activity.observe_lag("late", 5, 3)
    counts = await successes(activity)
    assert len(counts) == LABELLED_QUEUES + 1
    assert counts[OTHER_QUEUES] == 1_000 - LABELLED_QUEUES
    assert (await values(activity, "fire_lag_seconds_count", "queue"))[OTHER_QUEUES] == 3


async def test_queue_keeps_its_metric_label_until_it_is_removed():
    activity = QueueActivity()
    activity.observe_transitions({("z", *SUCCESS): [1]})
    names = [f"a{n:03}" for n in range(LABELLED_QUEUES)]
    activity.assign_labels({*names, "z"}, [*names, "z"])
    assert await successes(activity) == {"z": 1, **dict.fromkeys([*names[:-1], OTHER_QUEUES], 0)}
    activity.assign_labels(set(names), names)
    assert await successes(activity) == dict.fromkeys([*names, OTHER_QUEUES], 0)


async def test_queue_name_is_escaped_in_metric_labels():
    activity, name = QueueActivity(), 'a"} 1\nforged{x="\\'
    activity.observe_transitions({(name, *SUCCESS): [1]})
    assert await successes(activity) == {name: 1}
