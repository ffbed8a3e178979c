"""Client methods that instruct workers to go quiet, terminate or resume."""

from __future__ import annotations

from timeball.client import messages
from timeball.client.api.base import BaseClient, segment
from timeball.client.messages import Consistency
from timeball.client.transport.flow import Call


class WorkerCalls(BaseClient):
    """The worker methods of `Client`.

    An instruction applies to every worker that claims under the given name; the name is not
    checked. It lasts until `resume_worker`, or for a day. The worker gets no more executions, and
    learns why from its next heartbeat or claim, immediately if a claim is waiting. Instructions are
    safe to retry. They raise `InvalidRequest` for an invalid name, and `Overloaded` if too many
    workers have instructions.
    """

    async def worker(
        self, name: str, *, consistency: Consistency = "applied", min_index: int = 0
    ) -> messages.WorkerDetails:
        """Return the current instruction for the worker with this name."""
        fresh = self._freshness(consistency, min_index)
        return await self._get(f"/v1/workers/{segment(name)}", messages.WorkerDetails, **fresh)

    async def quiet_worker(self, name: str) -> messages.WorkerDetails:
        """Make a worker stop claiming and finish its work. It stays up and can be resumed.

        The instruction lasts until `resume_worker`, or for a day.
        """
        return await self._instruct(name, "quiet")

    async def terminate_worker(self, name: str) -> messages.WorkerDetails:
        """Make a worker stop claiming, finish its work and exit, as on SIGTERM.

        The instruction lasts until `resume_worker`, or for a day.
        """
        return await self._instruct(name, "terminate")

    async def resume_worker(self, name: str) -> messages.WorkerDetails:
        """Clear a worker's instruction. This does not restart a worker that has exited."""
        return await self._instruct(name, "resume")

    async def _instruct(self, name: str, verb: str) -> messages.WorkerDetails:
        path = f"/v1/workers/{segment(name)}/{verb}"
        return await self._call(Call("POST", path, messages.WorkerDetails))
