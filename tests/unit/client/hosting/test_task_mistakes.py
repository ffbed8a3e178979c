"""What a user reads after a common mistake or a failure."""

import pytest

from timeball.client import NonRetryable, TaskFailed, task


@task
def add(a, b):
    return a + b


@task
def reject():
    raise NonRetryable("no such user")


def test_submit_without_a_client_raises_a_clear_error():
    with pytest.raises(TypeError, match=r"got int; write add\.submit\(client, "):
        add.submit(1, 2)


@pytest.mark.timeball(tasks=[reject])
def test_final_failure_is_logged_as_final_with_a_traceback_starting_in_the_task(
    timeball_sync_cluster, caplog
):
    with pytest.raises(TaskFailed) as failure:
        reject.submit(timeball_sync_cluster.client()).result()
    assert failure.value.traceback.splitlines()[1].endswith("in reject")
    assert "attempt 1 of 5) failed and is not retried: NonRetryable" in caplog.text
