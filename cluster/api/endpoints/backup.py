"""The backup endpoint: streams a consistent copy of the replicated state from any node."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import closing

from timeball.client.errors import Overloaded
from timeball.client.messages.backup import BACKUP_MEDIA_TYPE
from timeball.cluster.api.audit import record_action
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.handler import APPLIED_INDEX
from timeball.cluster.api.problems import RETRY_MS
from timeball.cluster.api.services import Services
from timeball.cluster.api.spec import NOT_CAUGHT_UP, UNAVAILABLE, Endpoints, Reply
from timeball.cluster.backup.export import StateReplaced, export_state
from timeball.cluster.http.messages import Response, Stream, StreamBroken

_log = logging.getLogger(__name__)

endpoints = Endpoints("cluster")

SLICE_S = 0.001
PART_BYTES = 256 * 1024
"""A part of the response ends when it has taken `SLICE_S` to encode, or has reached this size."""
PAUSE_FACTOR = 3
"""After each part the backup pauses this many times as long, leaving the event loop to requests."""


@endpoints.declare(
    "POST",
    "/v1/cluster/backup",
    id="takeBackup",
    summary="Download a backup that contains every acknowledged write",
    kind="plain",
    permission=permissions.ADMIN_CLUSTER,
    replies={200: Reply(None, "The backup file.", media_type=BACKUP_MEDIA_TYPE)},
    problems=(NOT_CAUGHT_UP, UNAVAILABLE),
)
async def take_backup(call: Call) -> Response:
    services = call.services
    await services.confirm_current()
    if services.digest_lock.locked():
        raise Overloaded(
            "this node is already serving a backup or a state digest: retry, or use another node",
            retry_after_ms=RETRY_MS,
        )
    await record_action(call, services.me.name)
    headers = {"Cache-Control": "no-store", APPLIED_INDEX: str(services.applied_index)}
    stream = Stream(_parts(services), lambda: _log.warning("backup aborted: the client stalled"))
    return Response(200, content_type=BACKUP_MEDIA_TYPE, headers=headers, stream=stream)


async def _parts(services: Services) -> AsyncGenerator[bytes, None]:
    """Yield the backup. The next part is encoded only when the client has read the last one."""
    clock = asyncio.get_running_loop().time
    pieces = export_state(
        services.state,
        cluster=services.settings.name,
        node=services.me.name,
        version=services.version,
        now_ms=services.now_ms(),
    )
    async with services.digest_lock:
        with closing(pieces):
            part, began = bytearray(), clock()
            try:
                for piece in pieces:
                    part += piece
                    worked_s = clock() - began
                    if worked_s >= SLICE_S or len(part) >= PART_BYTES:
                        yield bytes(part)
                        await asyncio.sleep(min(worked_s, 10 * SLICE_S) * PAUSE_FACTOR)
                        part, began = bytearray(), clock()
            except StateReplaced:
                _log.warning("backup aborted: this node installed a snapshot from the leader")
                raise StreamBroken from None
    if part:
        yield bytes(part)
    _log.info("served a backup")
