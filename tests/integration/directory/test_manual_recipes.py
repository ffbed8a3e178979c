"""Recipes of the runbook and of the troubleshooting guide, with real processes."""

import shutil

from support.directories import CREATE, payloads
from timeball.client import SyncClient

ONCE_IN_A_PROCESS = """
    from timeball import App, Retry

    app = App("shop", queue="crawls", retry=Retry(max_attempts=1))
    has_started = False

    @app.task
    def crawl() -> None:
        global has_started
        if has_started:
            raise RuntimeError("the reactor cannot be restarted")
        has_started = True
"""


def test_sync_client_waits_in_real_time_for_a_pause(product):
    with SyncClient(product.url) as client:
        client.create()
        client.claim(worker="w", lease_ms=3_000, wait_ms=30_000)
        assert client.pause_cluster(wait=True).pause.running == 0


def test_max_jobs_1_gives_each_job_of_a_backlog_a_new_process(product):
    product.write("tasks.py", ONCE_IN_A_PROCESS)
    with SyncClient(product.url) as client:
        product.python("-c", "import tasks; tasks.crawl.enqueue_many([()] * 4)")
        jobs = list(client.jobs())
        product.start("-m", "timeball.client.cli", "worker", "tasks", "--max-jobs", "1")
        ended = [client.wait(job.job_id, wait_ms=90_000) for job in jobs]
    assert [each.state for each in ended] == ["succeeded"] * 4


def test_deleted_directory_starts_over(product):
    product.python("-c", CREATE)
    product.wait_until_no_process_is_left()
    shutil.rmtree(product.jobs)
    assert payloads(product.url) == []
