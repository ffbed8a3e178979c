"""Durable tasks that make their calls in several threads. A process can import them."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from datetime import timedelta

from timeball.client import SoftTimeout, current_execution, task

SHARED_POOL = ThreadPoolExecutor(2)


def wait(run) -> str:
    return run.sync.receive("approval", str)


def ask(run) -> None:
    with run.scope("request"):
        time.sleep(0.2)
        run.sync.checkpoint("ask", int)


def ask_unannounced(run) -> None:
    time.sleep(0.2)
    ask(run)


def in_a_pool() -> str:
    run = current_execution()
    with ThreadPoolExecutor(2) as pool:
        answer, asked = pool.submit(wait, run), pool.submit(ask_unannounced, run)
        asked.result()
        return answer.result()


def in_a_shared_pool() -> str:
    run, both = current_execution(), threading.Barrier(2)
    # A checkpoint starts its threads, so they are unknown, like those that another job has started.
    run.sync.checkpoint("start", lambda: list(SHARED_POOL.map(both.wait, [60, 60])))
    answer, asked = SHARED_POOL.submit(wait, run), SHARED_POOL.submit(ask_unannounced, run)
    asked.result()
    return answer.result()


def beside_a_thread() -> str:
    run = current_execution()
    thread = threading.Thread(target=ask_unannounced, args=(run,))
    thread.start()
    answer = wait(run)
    thread.join()
    return answer


def beside_the_handler() -> str:
    run = current_execution()
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(copy_context().run, wait, run)
        ask_unannounced(run)
        return answer.result()


async def in_an_async_task() -> str:
    run = current_execution()
    threads = asyncio.to_thread(wait, run), asyncio.to_thread(ask_unannounced, run)
    return (await asyncio.gather(*threads))[0]


def behind_an_event() -> str:
    run, arrived = current_execution(), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(wait, run)
        answer.add_done_callback(lambda _: arrived.set())
        arrived.wait(60)
        return answer.result()


@task(run_in="process")
def in_a_process() -> str:
    return in_a_pool()


@task(run_in="process", queue="idle-process")
def behind_an_event_in_a_process() -> str:
    return behind_an_event()


def idle_beyond_its_soft_timeout() -> str:
    """It waits for 3 s, and then works until its soft timeout, which has started again."""
    run, arrived, stage = current_execution(), threading.Event(), "waiting"
    with ThreadPoolExecutor(1) as pool:
        pause = pool.submit(run.sync.sleep, "pause", timedelta(seconds=3))
        pause.add_done_callback(lambda _: arrived.set())
        with suppress(SoftTimeout):
            while not arrived.wait(0.05):
                pass
            stage = "working"
            time.sleep(20)
            stage = "finished"
        return run.sync.checkpoint("stage", str, stage)


@task(run_in="process", queue="soft-process", soft_timeout=timedelta(seconds=2.5))
def idle_beyond_its_soft_timeout_in_a_process() -> str:
    return idle_beyond_its_soft_timeout()
