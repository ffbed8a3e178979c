"""Tasks that raise, which a process can import."""

from timeball.client import RetryLater, task


class Declined(Exception):
    pass


class CardDeclined(Declined):
    pass


@task
def decline_in_thread():
    raise CardDeclined


@task(run_in="process")
def decline_in_process():
    raise CardDeclined


@task
async def postpone():
    raise RetryLater(after_ms=10)
