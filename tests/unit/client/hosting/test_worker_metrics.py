"""The health server's addresses, its checks for several processes, and its metrics."""

import socket
from contextlib import closing

import pytest
from prometheus_client.parser import text_string_to_metric_families

from timeball.client import WorkerStartError
from timeball.client.worker.hosting.health.metrics import MAX_TASKS, OTHER, ProcessCounters
from timeball.client.worker.hosting.health.probe import ProcessCondition
from timeball.client.worker.hosting.health.server import HealthServer
from timeball.client.worker.hosting.supervisor import Supervisor


@pytest.mark.parametrize("address", ["9400", "localhost", "127.0.0.1:70000", "http://127.0.0.1:1"])
def test_an_invalid_address_is_rejected(address):
    with pytest.raises(WorkerStartError, match="must be HOST:PORT"):
        HealthServer(address)


def test_an_address_in_use_is_named():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(WorkerStartError, match=f"cannot serve health checks at {address}"):
            HealthServer(address)


def test_a_crash_loop_fails_the_checks_once_no_process_works():
    supervisor = Supervisor(1, 0, 0, reload=False)
    with closing(supervisor.serve_health("127.0.0.1:0")) as health:
        [slot], statuses = supervisor._slots, []
        for _ in range(3):
            supervisor._retry(slot, "it exited")
            supervisor._publish(health)
            statuses.append(health.respond("/healthz"))
        assert statuses[1:] == [(200, "restarting: it exited\n"), (503, "crash loop: it exited\n")]
        assert 'restarts_total{reason="crashed"} 3' in health.respond("/metrics")[1]
        health.publish([slot.condition(), ProcessCondition()], [])
        assert health.respond("/readyz") == (
            200,
            "process 1: crash loop: it exited\nprocess 2: ok\n",
        )


def test_task_labels_are_escaped_and_bounded():
    odd, counters = 'a "b"\\\n', ProcessCounters()
    for task in (odd, *map(str, range(2 * MAX_TASKS))):
        counters.count_attempt("mail", task, "succeeded", 0.3)
    jobs = next(text_string_to_metric_families(counters.render())).samples
    counts = {x.labels["task"]: x.value for x in jobs if x.labels["outcome"] == "succeeded"}
    assert (len(counts), counts[odd], counts[OTHER]) == (MAX_TASKS + 1, 1, MAX_TASKS + 1)
