"""Client methods that list workers, and instruct them to go quiet, terminate or resume."""

from collections.abc import AsyncIterator, Sequence

from timeball.client import messages
from timeball.client.api import facts
from timeball.client.api.base import BaseClient, read_call, segment
from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.messages import Consistency
from timeball.client.transport.encoding import encode_request
from timeball.client.transport.flow import HttpCall


class WorkerCalls(BaseClient):
    """The worker methods of `Client`.

    An instruction applies to every worker that claims under the given name; `warnings` in the
    response say if none does now. It lasts until `resume_worker`, or for a day. The worker gets no
    more executions, and learns why from its next heartbeat or claim, immediately if a claim is
    waiting. Instructions are safe to retry. They raise `InvalidRequest` for an invalid name, and
    `Overloaded` if too many workers have instructions.
    """

    @facts.reads()
    async def workers(
        self, *, queue: str | None = None, name: str | None = None, page_size: int = 100
    ) -> AsyncIterator[messages.WorkerView]:
        """Iterate by name over the workers that were active recently or hold a lease.

        Args:
            queue: Only workers of this queue.
            name: Only the worker with this name.
            page_size: Workers per request.
        """
        query = {"queue": queue, "name": name, "limit": page_size}
        # This list is only in the leader's memory and not in the log, so it has no consistency.
        async for page in self._pages("/v1/workers", messages.WorkerList, query, consistency=None):
            for worker in page.workers:
                yield worker

    @facts.reads()
    async def blocked_workers(
        self, *, page_size: int = 100
    ) -> AsyncIterator[messages.WorkerDetails]:
        """Iterate over the names that have an instruction but no worker.

        A worker that starts with one gets no jobs, or exits, until `resume_worker`.
        """
        path = "/v1/blocked-workers"
        query = {"limit": page_size}
        async for page in self._pages(path, messages.BlockedWorkerList, query, consistency=None):
            for worker in page.workers:
                yield worker

    @facts.reads()
    async def worker_executions(
        self,
        name: str,
        *,
        page_size: int = 100,
        consistency: Consistency = "applied",
        min_index: int = 0,
    ) -> AsyncIterator[messages.ExecutionView]:
        """Iterate over the executions that a worker holds now, in the order of their claims."""
        path = f"/v1/workers/{segment(name)}/executions"
        query = {"limit": page_size}
        async for page in self._pages(path, messages.ExecutionList, query, consistency, min_index):
            for execution in page.executions:
                yield execution

    @facts.changes(logged=False)
    async def describe_worker(
        self,
        name: str,
        queues: Sequence[messages.ServedQueue],
        *,
        host: str = "",
        version: str = "",
        store_problem: messages.StoreProblem | None = None,
        stopping: bool = False,
        is_new: bool = False,
        source: str = "",
        timeout_ms: Duration | None = None,
    ) -> messages.WorkerRegistered:
        """Add a worker's details to the list of workers. `Worker` does this every ten seconds.

        `is_new` says that it has just started, so the parked runs of its queues are tried again.
        They are not if a worker with the same `source`, a hash of its code, has tried them.
        """
        body = messages.WorkerDescription(
            queues=list(queues),
            host=host,
            version=version,
            store_problem=store_problem,
            stopping=stopping,
        )
        path = f"/v1/workers/{segment(name)}"
        reply = messages.WorkerRegistered
        # Like a removal, this changes only the leader's memory, so it counts as no write.
        call = HttpCall("PUT", path, reply, encode_request(body), writes=False)
        preferences = ["worker=new" if is_new else "", source and f"source={source}"]
        prefer = ", ".join(filter(None, preferences))
        return await self._call(call._replace(prefer=prefer), timeout_ms)

    @facts.reads(waits=True, for_workers=True)
    async def cancellations(
        self, name: str, *, after: int = 0, wait_ms: Duration = 0
    ) -> messages.Cancellations:
        """Wait for leases of a worker to be cancelled after a log index. `Worker` does this."""
        wait_ms = duration_ms(wait_ms, "wait_ms")
        # `wait_ms` is given twice: the query tells the node, and the call tells the retry loop how
        # long the node may hold the request.
        path = f"/v1/workers/{segment(name)}/cancellations"
        call = read_call(path, messages.Cancellations, {"after": after, "wait_ms": wait_ms})
        return await self._call(call._replace(wait_ms=wait_ms))

    @facts.changes()
    async def remove_worker(
        self, name: str, *, timeout_ms: Duration | None = None
    ) -> messages.WorkerRemoved:
        """Remove a worker that has stopped from the list of workers. `Worker` does this itself."""
        call = HttpCall(
            "DELETE", f"/v1/workers/{segment(name)}", messages.WorkerRemoved, writes=False
        )
        return await self._call(call, timeout_ms)

    @facts.reads()
    async def worker(
        self, name: str, *, consistency: Consistency = "applied", min_index: int = 0
    ) -> messages.WorkerDetails:
        """Return the current instruction for the worker with this name."""
        fresh = self._freshness(consistency, min_index)
        return await self._get(f"/v1/workers/{segment(name)}", messages.WorkerDetails, **fresh)

    @facts.changes()
    async def quiet_worker(self, name: str) -> messages.WorkerDetails:
        """Make a worker stop claiming and finish its work. It stays up and can be resumed.

        The instruction lasts until `resume_worker`, or for a day.
        """
        return await self._instruct(name, "quiet")

    @facts.changes()
    async def terminate_worker(self, name: str) -> messages.WorkerDetails:
        """Make a worker exit as on SIGTERM: jobs that outlast its grace period are cut off.

        A worker that starts with this name exits too, until `resume_worker`, or for a day.
        """
        return await self._instruct(name, "terminate")

    @facts.changes()
    async def resume_worker(self, name: str) -> messages.WorkerDetails:
        """Clear a worker's instruction. A worker that has begun to exit still exits."""
        return await self._instruct(name, "resume")

    async def _instruct(self, name: str, verb: str) -> messages.WorkerDetails:
        path = f"/v1/workers/{segment(name)}/{verb}"
        return await self._call(HttpCall("POST", path, messages.WorkerDetails))
