"""What a user reads after a common mistake or a failure."""

import pytest

from timeball.client import NonRetryable, TaskFailed, task


@task
def add(a, b):
    return a + b


@task
def reject():
    raise NonRetryable("no such user")


def test_a_submit_without_a_client_says_so():
    with pytest.raises(TypeError, match=r"got int; write add\.submit\(client, "):
        add.submit(1, 2)


@pytest.mark.timeball(tasks=[reject])
def test_a_final_failure_says_so_and_its_traceback_begins_in_the_task(
    timeball_sync_cluster, caplog
):
    with pytest.raises(TaskFailed) as failure:
        reject.submit(timeball_sync_cluster.client()).result()
    assert failure.value.traceback.splitlines()[1].endswith("in reject")
    assert "attempt 1 of 5) failed and is not retried: NonRetryable" in caplog.text
