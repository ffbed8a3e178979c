"""The worker: fetches executions, keeps their leases, runs handlers and reports the outcomes."""

from timeball.client.worker.hosting.discovery import WorkerStartError
from timeball.client.worker.hosting.hooks import on_shutdown, on_startup
from timeball.client.worker.hosting.run import run_worker
from timeball.client.worker.worker import Worker

__all__ = ["Worker", "WorkerStartError", "on_shutdown", "on_startup", "run_worker"]
