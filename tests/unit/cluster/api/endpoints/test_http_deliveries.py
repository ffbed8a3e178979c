"""The deliveries in one response share equal values, and nothing else."""

from timeball.cluster.api.views.executions import deliveries
from timeball.cluster.dispatch.leases.tracker import Lease
from timeball.cluster.state.indexes.identities import Identities
from timeball.cluster.state.model.records import Execution, Job, Runs
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY
from timeball.cluster.state.schema.definitions import RetryPolicy


def test_each_delivery_in_a_response_has_its_own_nominal_time_and_max_attempts() -> None:
    rows = [(7, 100, DEFAULT_POLICY), (8, 100, RetryPolicy(2)), (9, 101, DEFAULT_POLICY)]
    leases = []
    for job_id, at_ms, policy in rows:
        job = Job(job_id, "q", b"", 1, policy, 5, "", 0, "", Runs())
        leases.append(Lease(Execution(job, at_ms, at_ms, job_id), job_id, 1, 1_000, None, 0))
    actual = [
        (one.execution_id, one.nominal_ms, one.max_attempts)
        for one in deliveries(leases, "json", {}, Identities(), lambda: 0)
    ]
    assert actual == [("7-100", 100, 5), ("8-100", 100, 2), ("9-101", 101, 5)]
