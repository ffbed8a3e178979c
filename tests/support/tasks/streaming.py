"""A task with a stream that a handler's process can import."""

from datetime import timedelta

from timeball.client import current_execution, task


def _count(stop: int) -> None:
    for number in range(stop):
        current_execution().write("numbers", number)


def count_blocking() -> None:
    run = current_execution()
    run.write("numbers", -1)
    run.sync.checkpoint("count", _count, 1_500)
    run.sync.sleep("pause", timedelta(seconds=10))
    _count(1_500)


in_thread = task(count_blocking, name="in_thread")


@task(run_in="process")
def in_process() -> None:
    count_blocking()
