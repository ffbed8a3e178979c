"""Tasks that use their parents' results or add work, importable by a handler's process."""

from timeball.client import NonRetryable, current_execution, task


@task
async def square(number: int) -> int:
    return number * number


@task
async def total(numbers: list[int]) -> int:
    return sum(numbers)


def _split(count):
    context = current_execution()
    context.add_steps([total.step([square.step(n).output]) for n in range(count)])
    context.follow_up(square.with_options(queue="audit").step(context.attempt))
    if context.attempt == 1:
        raise ConnectionError


@task
async def split_in_loop(count: int) -> None:
    _split(count)


@task
def split_in_thread(count: int) -> None:
    _split(count)


@task(run_in="process")
def split_in_process(count: int) -> None:
    _split(count)


@task
async def echo_in_loop(numbers: list[int]) -> list[int]:
    return numbers


@task
def echo_in_thread(numbers: list[int]) -> list[int]:
    return numbers


@task(run_in="process")
def echo_in_process(numbers: list[int]) -> list[int]:
    return numbers


@task
async def fail(message: str) -> int:
    raise NonRetryable(message)
