"""A worker for commands with more than one queue."""

import subprocess
import sys

from support.api_keys import APP, WORKER


def test_exec_worker_serves_every_given_queue(shared_cluster):
    with APP.sync_client(shared_cluster.urls) as client:
        jobs = [client.create(queue=queue) for queue in ("exec-first", "exec-second")]
        words = "worker --queue exec-first --queue exec-second --exec true --until-empty"
        command = [sys.executable, "-P", "-m", "timeball.client.cli", *words.split()]
        subprocess.run(command, env=WORKER.environment(shared_cluster.urls), timeout=60, check=True)
        ended = [client.execution(job.execution_id, consistency="strong") for job in jobs]
    assert [each.state for each in ended] == ["succeeded"] * 2
