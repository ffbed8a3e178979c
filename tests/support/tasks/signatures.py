"""Plain tasks that collect signatures for a day."""

from datetime import timedelta

from timeball.client import current_execution, task


def collect() -> list[str]:
    run, signed = current_execution(), []
    try:
        with run.sync.timeout("signing", timedelta(days=1)):
            signed.append(run.sync.first(lambda: [run.receive("a"), run.receive("b")])[1])
            while True:
                signed.append(run.sync.receive("signature"))
    except TimeoutError:
        run.sync.sleep("pause", timedelta(hours=1))
        return [*signed, "expired", run.sync.receive("signature")]


@task
def collect_in_thread() -> list[str]:
    return collect()


@task(run_in="process")
def collect_in_process() -> list[str]:
    return collect()
