"""The checkpoint writes with `limits`, by which a step takes from named limits or settles them.

Clients see such a checkpoint as a sleep, because released ones reject a kind that they do not know.
A poll that cannot succeed is answered without a log entry.
"""

from typing import Final

from msgspec.structs import astuple, replace

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.parsing.named_limits import parse_uses
from timeball.cluster.state.schema.durable import (
    OWN_PREFIX,
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
    CheckpointWrite,
    WriteStatus,
)
from timeball.cluster.state.schema.named_limits import for_tenant
from timeball.cluster.state.schema.results import Written

_POLL_MS: Final = 200
"""How soon a lease asks again. It loses its place in the line if it takes much longer."""


def parse_acquire(
    call: ApiCall, item: messages.CheckpointWrite, limits: messages.LimitUses
) -> CheckpointWrite | Written:
    """Return the write to propose, or the result if there is nothing to change."""
    bare = messages.CheckpointWrite(item.execution_id, item.token, item.name, "sleep")
    rest = replace(item, limits=None, settle=False, call_hash=0, origin="")
    if not limits or astuple(rest) != astuple(bare):  # the items of a large body are of a subclass
        raise InvalidRequest.at("limits", "needs the kind 'sleep', at least one limit, and no time")
    services = call.services
    identity = call.identity(item.execution_id)
    execution = services.state.execution(*identity)
    known = stored_checkpoint(call, item)
    # A worker's own checkpoints start with "$". Each later lease has to acquire those again.
    renews = item.name.startswith(OWN_PREFIX)
    # Work that was accepted waits if its limit is lowered, as a job does.
    uses = parse_uses(call, limits, "limits", must_fit=not (known or renews or item.settle))
    if execution is not None and execution.job.tenant:
        uses = for_tenant(uses, execution.job.tenant)
    write = CheckpointWrite(
        *identity,
        item.token,
        item.name,
        CheckpointKind.ACQUIRE,
        uses=uses,
        call_hash=item.call_hash,
        origin=item.origin,
    )
    if item.settle:
        return replace(write, settles=True)
    # A lease that has ended must take no place in the line. The state gives the verdict.
    if execution is None or services.state.leased.get(item.token) is not execution:
        return write
    if known is None or known.acquisition is None or known.status is not CheckpointStatus.PENDING:
        is_new = known is None or renews
        # The order of the waiters is only in the leader's memory, so the write carries the answer.
        # Asking also keeps this lease's place in the line.
        has_turn = is_new and services.dispatcher.has_turn(execution, item.name, uses)
        return replace(write, has_turn=has_turn, renews=renews)
    if services.dispatcher.has_turn(execution, item.name, known.acquisition.uses):
        return replace(write, has_turn=True)
    # Others are still ahead in the line. The worker gets the pending checkpoint, and polls again.
    return Written(WriteStatus.DUPLICATE, known)


def acquire_result(
    call: ApiCall, item: messages.CheckpointWrite, written: Written
) -> Written | InvalidRequest:
    """Add the checkpoint to the result of a settlement, and the next poll to that of a wait."""
    if item.settle and written.status in (WriteStatus.STORED, WriteStatus.DUPLICATE):
        known = stored_checkpoint(call, item)
        return Written(WriteStatus.FINISHED if known is None else WriteStatus.DUPLICATE, known)
    if item.settle and written.status in (WriteStatus.INVALID, WriteStatus.OTHER_KIND):
        return InvalidRequest.at("settle", "needs a sleep that is done, and has taken these limits")
    waits = written.checkpoint is not None and written.checkpoint.status is CheckpointStatus.PENDING
    return replace(written, remaining_ms=_POLL_MS) if waits else written


def stored_checkpoint(call: ApiCall, item: messages.CheckpointWrite) -> Checkpoint | None:
    """Return the checkpoint that a write names, if its execution has it already."""
    execution = call.execution(item.execution_id)
    table = None if execution is None else execution.table
    return None if table is None else table.checkpoints.get(item.name)
