"""Plain tasks that enqueue, which a handler's process can import."""

from timeball.client import Retry, task


@task(queue="full")
def target() -> None:
    pass


@task(retry=Retry(1))
def in_thread() -> None:
    target.enqueue()


@task(retry=Retry(1), run_in="process")
def in_process() -> None:
    target.enqueue()
