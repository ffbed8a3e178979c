"""Records admin actions in the event stream, with the name of the API key that requested them.

An admin action is a request that needs the admin role and is not a GET (see `Call.action`).
"""

from __future__ import annotations

import logging

from timeball.cluster.api.call import Call
from timeball.cluster.raft.errors import ConsensusError
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import (
    AdminOperation,
    Audited,
    CreateApiKey,
    RevokeApiKey,
)

_log = logging.getLogger(__name__)


def audited(call: Call, operation: AdminOperation) -> AdminOperation:
    """Wrap the operation of an admin action, so that applying it emits the event.

    A cluster that requires no keys records only changes to keys.
    """
    of_keys = isinstance(operation, CreateApiKey | RevokeApiKey)
    is_audited = call.action and (call.key_name or of_keys)
    if not is_audited or call.services.state.level < feature_levels.ADMIN_EVENTS:
        return operation
    parameters = call.request.parameters
    target = next(iter(parameters.values()), "")
    if isinstance(operation, CreateApiKey):
        target = operation.key.name
    return Audited(call.key_name, call.action, target, parameters.get("queue", ""), operation)


async def record_action(call: Call, target: str = "", action: str = "") -> None:
    """Record an admin action that has no log operation of its own, after it has succeeded.

    Only a leader can emit the event, so every node also writes the action to its process log.
    `action` names a request that other roles may make too.
    """
    services, action = call.services, action or call.action
    if not call.key_name:
        return
    _log.info("API key %r requested %s on node %s", call.key_name, action, services.me.name)
    if services.serving() and services.state.level >= feature_levels.ADMIN_EVENTS:
        try:
            await services.propose(Audited(call.key_name, action, target))
        except ConsensusError as error:
            _log.warning("could not record %s in the event stream: %r", action, error)
