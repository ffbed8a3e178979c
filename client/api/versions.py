"""Client methods for the versions of apps and the runs that are pinned to them."""

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.api import facts
from timeball.client.api.base import segment
from timeball.client.api.stored_values import StoreCalls
from timeball.client.transport.encoding import encode_request
from timeball.client.transport.flow import HttpCall, Repeat


class VersionCalls(StoreCalls):
    """The version methods of `Client`. A version is named `APP@VERSION`, such as "shop@1.4".

    The `warnings` of a response say if no current worker has the version.
    """

    @facts.reads()
    async def versions(self) -> list[messages.VersionView]:
        """Return the versions that are in charge, or have workers or pinned runs, by name."""
        return (await self._get("/v1/versions", messages.VersionList)).versions

    @facts.reads()
    async def check_declarations(
        self, check: messages.DeclarationsCheck
    ) -> list[messages.DeclarationResult]:
        """Return what declarations would do. Unlike a dry run, this needs only the role `read`."""
        if check.schedules is not None:
            # The cluster has large payloads as references, so they are compared in that form. A
            # reference is only a hash, so nothing needs to be uploaded.
            check = replace(check, schedules=await self._as_if_stored(check.schedules))
        path = "/v1/declarations/check"
        body = encode_request(check)
        call = HttpCall("POST", path, messages.SchedulesDeclared, body, repeat=Repeat.ALWAYS_SAFE)
        return (await self._call(call)).results

    @facts.changes()
    async def drain_version(self, version: str) -> messages.VersionState:
        """Give a version's workers only the jobs that no other can take, until `resume_version`."""
        path = f"/v1/versions/{segment(version)}/drain"
        return await self._call(HttpCall("POST", path, messages.VersionState))

    @facts.changes()
    async def resume_version(self, version: str) -> messages.VersionState:
        """Give a version's workers any job again, and restore its declarations: a rollback."""
        path = f"/v1/versions/{segment(version)}/resume"
        return await self._call(HttpCall("POST", path, messages.VersionState))

    @facts.changes()
    async def move_runs(
        self, *, to: str, version: str | None = None, execution_id: str | None = None
    ) -> messages.RunsMoved:
        """Pin unfinished runs to another version, which must be able to replay their checkpoints.

        A run that is running changes its version at its next suspension or retry.

        Args:
            to: A version of the same app.
            version: Move all runs of this version.
            execution_id: Move only this run, with its children.

        Raises:
            Conflict: The execution has ended, or is not pinned.
        """
        body = encode_request(messages.RunsMove(to=to, version=version, execution_id=execution_id))
        # A repeat finds the runs pinned to `to` already, so it needs no request id.
        path = "/v1/versions/move"
        repeat = Repeat.ALWAYS_SAFE
        return await self._call(HttpCall("POST", path, messages.RunsMoved, body, repeat=repeat))
