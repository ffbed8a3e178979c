"""Messages that name their recipient by a key: recognising a repeat, and starting its job."""

from __future__ import annotations

import hashlib
import uuid
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import InvalidRequest, TimeballError, TooLarge
from timeball.client.messages.durable import RANDOM_ID_PREFIX
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.encoding.payloads import pack_at_level
from timeball.cluster.api.errors.rejections import create_error
from timeball.cluster.api.parsing.jobs import JobParser, ParsedJob
from timeball.cluster.api.views.write_errors import write_error
from timeball.cluster.api.writes.workflow_graphs import parse_one_shot
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.queries import Filter
from timeball.cluster.history import memory
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.schema import feature_levels, operations
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.erasures import message_digest
from timeball.cluster.state.schema.results import Written

MAX_EARLIER_JOBS: Final = 100
"""How many finished jobs of a key are searched for a message that may be a repeat."""
MAX_EARLIER_BYTES: Final = 16 * 1024 * 1024
_MAX_START_BYTES: Final = messages.MAX_PAYLOAD_BYTES + 256 * 1024
"""A job and its message share one log entry."""


def parse_send_or_start(
    call: ApiCall, body: messages.NewMessage
) -> tuple[operations.SendOrStart, ParsedJob]:
    """Convert a message that has `job`."""
    services = call.services
    job = body.job
    key = body.idempotency_key
    services.require_level(feature_levels.SEND_OR_START, "sending a message with `job`")
    if job is None or key is None or body.execution_id is not None:
        raise InvalidRequest.at("job", "needs `idempotency_key`, and no `execution_id`")
    if body.queue not in (None, job.queue) or job.idempotency_key not in (None, key):
        raise InvalidRequest.at("job", "must have the message's `queue` and `idempotency_key`")
    if job.debounce is not None:
        raise InvalidRequest.at("job.debounce", "not allowed, because the key names the job")
    rule = replace(job.idempotency or messages.Idempotency(), until="job_ends", window_ms=None)
    job = replace(job, idempotency_key=key, idempotency=rule)
    parsed = parse_one_shot(call, JobParser(call), job, "job.")
    operation = operations.SendOrStart(
        parsed.job,
        body.name,
        body.message_id or uuid.uuid4().hex,
        pack_at_level(services.state.level, body.value, "value"),
        receipt_id_of(call, replace(body, queue=job.queue), False),
        body.aliases,
    )
    if parsed.weight + len(operation.value) > _MAX_START_BYTES:
        raise TooLarge.at("value", "with the job's payload, it exceeds 1.25 MiB: send less")
    return operation, parsed


async def earlier_start(call: ApiCall, body: messages.NewMessage) -> Created | None:
    """Return the result for a message with `job` that one of its key's jobs already has."""
    assert body.job is not None
    earlier = await earlier_recipient(call, replace(body, queue=body.job.queue))
    if earlier is not None:
        return Created(CreateStatus.DUPLICATE, earlier.job.id, earlier.nominal_ms)
    digest = message_digest(body.job.queue, body.idempotency_key or "", body.message_id or "")
    erased = call.services.state.erasures.recipient_of(digest)
    return None if erased is None else Created(CreateStatus.DUPLICATE, *erased)


def start_error(call: ApiCall, refusal: Created | Written, parsed: ParsedJob) -> TimeballError:
    """Return the error for a refused `SendOrStart`."""
    if isinstance(refusal, Written):
        return write_error(call.services.state, refusal, parsed.job.queue)
    job = parsed.job
    expired = None
    due_ms = job.first_ms or call.services.state.log_time_ms + job.delay_ms
    if job.options is not None and 0 < job.options.expires_ms <= due_ms:
        detail = "must be later than the job's due time, or the job would never read the message"
        expired = InvalidRequest.at("job.expires_at", detail)
    return create_error(call.services, refusal, "job.", expired)


def receipt_id_of(call: ApiCall, body: messages.NewMessage, is_request: bool) -> str:
    """Return the id of a send's receipt, or "".

    A key can name another job in a repeat, and a busy task forgets a request within seconds.
    """
    key = body.idempotency_key or (is_request and [body.execution_id])
    if not (key and body.message_id):
        return ""
    address = msgspec.msgpack.encode((body.queue, key, body.message_id))
    return call.scoped(f"message\n{hashlib.blake2b(address, digest_size=16).hexdigest()}")


async def earlier_recipient(call: ApiCall, body: messages.NewMessage) -> Execution | None:
    """Find an execution with the message's key that already has the message.

    An application may repeat a send after its receipt has expired. A client repeats a random id
    only in its own retries, so that needs no search.
    """
    key = body.idempotency_key
    message_id = body.message_id
    if key is None or message_id is None or message_id.startswith(RANDOM_ID_PREFIX):
        return None
    wanted = Filter(queue=body.queue, idempotency_key=key, scope=call.patterns)
    for search in (find_unfinished, _finished):
        for execution in await search(call, wanted):
            if execution.table is not None and execution.table.has_message(message_id):
                return execution
    return None


async def find_unfinished(call: ApiCall, wanted: Filter) -> list[Execution]:
    """Return all unfinished executions that match."""
    found, after = await memory.search_unfinished(call, wanted, "unfinished", None, 100)
    while after is not None:
        more, after = await memory.search_unfinished(call, wanted, "unfinished", after, 100)
        found += more
    return found


async def _finished(call: ApiCall, wanted: Filter) -> list[Execution]:
    """Return the latest matches, from memory if the archive fails: it must not stop messages."""
    archive = call.services.archive
    after = None
    found: list[Execution] = []
    with suppress(ArchiveUnavailable):
        while True:
            page = await archive.search(wanted, after, MAX_EARLIER_JOBS - len(found))
            found += [one.execution for one in page.items]
            if (after := page.next_after) is None or len(found) >= MAX_EARLIER_JOBS:
                break
            if sum(map(kept_bytes, found)) >= MAX_EARLIER_BYTES:
                break
        if archive.status().state == "complete":
            return found
    return found + (await memory.search_finished(call, wanted, None, MAX_EARLIER_JOBS))[0]
