"""Checks the answers of `introspection` on the Python that runs this script.

That module imports only the standard library, so a bare interpreter is enough.
"""

import asyncio
import concurrent.futures
import importlib.util
import threading
import time
from contextlib import suppress
from pathlib import Path

_PATH = Path(__file__).resolve().parents[2] / "client/durable/observed/introspection.py"
_spec = importlib.util.spec_from_file_location(
    "timeball.client.durable.observed.introspection", _PATH
)
ask = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(ask)


async def is_working(body, waiting_threads=0):
    """Run `body(wait)`, where `wait` stands for a durable wait, until all its tasks block."""
    parked, before = [], asyncio.all_tasks()

    async def wait():
        parked.append(asyncio.get_running_loop().create_future())
        await parked[-1]

    root = asyncio.create_task(body(wait))
    for _ in range(10):
        await asyncio.sleep(0)
    family = asyncio.all_tasks() - before
    answer = ask.is_working([root], parked, (), family, lambda _: False, waiting_threads)
    for each in family:
        each.cancel()
    await asyncio.gather(*family, return_exceptions=True)
    return answer


async def alone(wait):
    await wait()


async def gathered(wait):
    await asyncio.gather(wait(), asyncio.gather(wait(), asyncio.sleep(0)))


async def shielded(wait):
    await asyncio.shield(wait())


async def limited(wait):
    await asyncio.wait_for(wait(), 60)


async def grouped(wait):
    async with asyncio.TaskGroup() as group:
        group.create_task(wait())


async def raced(wait):
    await asyncio.wait([asyncio.create_task(wait()) for _ in "ab"], return_when="FIRST_COMPLETED")


async def behind_a_semaphore(wait):
    limit = asyncio.Semaphore(1)

    async def branch():
        async with limit:
            await wait()

    await asyncio.gather(branch(), branch())


async def beside_a_sleep(wait):
    await asyncio.gather(wait(), asyncio.sleep(60))


async def beside_an_event(wait):
    await asyncio.gather(wait(), asyncio.Event().wait())


async def beside_a_future(wait):
    await asyncio.wait([asyncio.create_task(wait()), asyncio.Future()])


async def beside_a_foreign_lock(wait):
    await asyncio.gather(wait(), asyncio.Semaphore(0).acquire())


async def in_two_threads(_wait):
    futures = [asyncio.wrap_future(concurrent.futures.Future()) for _ in "ab"]
    await asyncio.gather(*futures)


async def check_is_working():
    for body in (alone, gathered, shielded, limited, grouped, raced, behind_a_semaphore):
        assert not await is_working(body), body.__name__
    for body in (beside_a_sleep, beside_an_event, beside_a_future, beside_a_foreign_lock):
        assert await is_working(body, waiting_threads=1), body.__name__
    assert await is_working(in_two_threads, waiting_threads=1)
    assert not await is_working(in_two_threads, waiting_threads=2)


async def check_tasks():
    async def joining():
        await asyncio.gather(child)

    async def failing():
        raise ValueError

    child = asyncio.create_task(asyncio.Event().wait())
    parent, failed = asyncio.create_task(joining()), asyncio.create_task(failing())
    assert ask.awaited_by(child) is None
    await asyncio.sleep(0)
    assert ask.awaited_by(child) is not None
    assert ask.is_waiting_for(parent, child)
    assert not ask.is_waiting_for(child, parent)
    assert ask.has_failed(failed)
    assert not ask.has_failed(child)
    failed.exception()


async def check_loops():
    loop = asyncio.get_running_loop()
    loop.call_later(60, ask.has_failed, None)
    assert not ask.has_other_timers(loop)
    async with asyncio.timeout(60):
        assert ask.has_other_timers(loop)
        await asyncio.sleep(0)
    assert not ask.has_ready_callbacks(loop)
    loop.call_soon(int)
    assert ask.has_ready_callbacks(loop)


async def check_threads():
    def becomes(thread, expected):
        """A thread needs a moment to get to where it blocks."""
        deadline = time.monotonic() + 60
        while ask.waits_for_threads(thread) != expected and time.monotonic() < deadline:
            time.sleep(0.001)
        return ask.waits_for_threads(thread) == expected

    def started(target, *args):
        thread = threading.Thread(target=target, args=args, daemon=True)
        thread.start()
        return thread

    end, has_begun = threading.Event(), threading.Event()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        try:
            worker = pool.submit(threading.current_thread).result()
            assert becomes(worker, True)
            future = pool.submit(lambda: (has_begun.set(), end.wait()))
            has_begun.wait()
            assert becomes(started(future.result), True)
            assert becomes(started(concurrent.futures.wait, [future]), True)
            assert becomes(started(list, concurrent.futures.as_completed([future])), True)
            assert becomes(started((other := started(end.wait)).join), True)
            assert not ask.waits_for_threads(other)
            assert not ask.waits_for_threads(worker)
        finally:
            end.set()


async def check_is_in_finally():
    answers = []
    for error in (None, ValueError, KeyError, ExceptionGroup("", [OSError()])):
        try:
            try:
                with suppress(OSError):
                    assert not ask.is_in_finally()
                if error:
                    raise error
            except ValueError:
                assert not ask.is_in_finally()
            except KeyError:
                with suppress(OSError):
                    assert not ask.is_in_finally()
            finally:
                answers.append(ask.is_in_finally())
                try:
                    with suppress(OSError):
                        answers.append(ask.is_in_finally())
                    raise ValueError
                except ValueError:
                    answers.append(ask.is_in_finally())
        except* OSError:
            assert not ask.is_in_finally()
        assert not ask.is_in_finally()
    assert answers == [True] * 12
    try:
        raise ValueError
    except:  # noqa: E722
        assert not ask.is_in_finally()


async def check_calling_line():
    def call():
        return ask.calling_line(1)

    lines = []
    for _ in range(2):
        lines.append(call())
        lines.append(call())
    assert lines[:2] == lines[2:]
    assert lines[0] != lines[1]


async def check_modules_of_callbacks():
    class Compiled(list):
        pass

    assert Compiled().clear.__module__ is None
    assert ask.module_of(Compiled().clear) == ask.module_of(alone) == __name__


async def check_safe_answers():
    opaque = object()
    assert ask.awaited_by(opaque) is None
    assert not ask.is_waiting_for(opaque, opaque)
    assert not ask.has_failed(opaque)
    assert ask.has_ready_callbacks(opaque)
    assert ask.has_other_timers(opaque)
    assert not ask.waits_for_threads(threading.Thread())


if __name__ == "__main__":
    for name, check in list(globals().items()):
        if name.startswith("check_"):
            asyncio.run(check())
            print(name)
