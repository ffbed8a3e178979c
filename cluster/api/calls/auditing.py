"""Wraps the operations of a request, so that each commits together with its audit entry.

An endpoint declares whether it is audited (`Endpoint.audit`), and `ApiCall.propose` does the rest.
An entry shows the values of `_SHOWN` fields of the request's body, and only the names of all
others. So a field that is added later cannot bring a secret into the log.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import cast

import msgspec

from timeball.client.messages import clip
from timeball.cluster.api.auth.permissions import Principal
from timeball.cluster.http.messages import Request
from timeball.cluster.services.node import Services
from timeball.cluster.state.schema import feature_levels, operations
from timeball.cluster.state.schema.audit import AuditNote, AuditRetention
from timeball.cluster.state.schema.operations import AdminOperation, Audited, Operation
from timeball.cluster.wire.ids import encode_execution_id, job_id_in

_SHOWN = frozenset(
    """
    action burst children delay_ms drain dry_run error_type executions expires_after_ms expires_at
    expression filter force from from_checkpoint interval_ms job_id key limits max_bytes
    max_concurrency max_concurrency_per_key max_pending missed name paused per_ms priority prune
    queue queues rate_limit reason reset roles schedule start state tag task time_zone timeout_ms
    to to_queue type until
    """.split()  # noqa: SIM905 — one word per line would take a page
)
_MAX_VALUE_BYTES = 4_096
_MAX_DETAIL_CHARS = 1_000
_OPERATOR_ROLES = frozenset({"operate", "admin"})


@dataclass(frozen=True)
class AuditRule:
    """How the requests to one endpoint are audited."""

    action: str
    operators_only: bool = False
    """Whether requests with the API keys of programs are left out."""
    admins_only: bool = False
    """Whether only an admin of the whole cluster sees the entries."""
    emits_event: bool = False
    """Whether the event stream gets an `admin_action` too."""
    has_body: bool = False


class Auditor:
    """Audits one request."""

    def __init__(self, rule: AuditRule, services: Services, request: Request) -> None:
        self.rule = rule
        self._services = services
        self._request = request
        self._principal = cast("Principal | None", request.principal)

    def wrap(
        self, operation: Operation | None, target: str = "", *, emits_event: bool = False
    ) -> Operation | None:
        """Return the operation to propose. None stands for an action outside the log."""
        principal, rule, level = self._principal, self.rule, self._services.state.level
        is_person = principal is not None and principal.is_person
        is_operator = is_person or (principal is not None and principal.roles & _OPERATOR_ROLES)
        if rule.operators_only and not is_operator:
            return operation
        of_keys = isinstance(operation, operations.CreateApiKey | operations.RevokeApiKey)
        emits_event = (emits_event or rule.emits_event) and (principal is not None or of_keys)
        parameters = self._request.parameters
        audited = Audited(
            "" if principal is None else principal.name,
            rule.action,
            target or next(iter(parameters.values()), "") or _target_of(operation),
            parameters.get("queue") or getattr(operation, "queue", ""),
            operation,
        )
        if level >= feature_levels.AUDIT_LOG:
            return msgspec.structs.replace(audited, note=self._note(is_person, emits_event))
        has_event = emits_event and level >= feature_levels.ADMIN_EVENTS
        return audited if has_event and isinstance(operation, AdminOperation | None) else operation

    def _note(self, is_person: bool, emits_event: bool) -> AuditNote:
        limits, parameters = self._services.settings.limits, self._request.parameters
        scope = None if self._principal is None else self._principal.scope
        job = 0
        with suppress(ValueError):
            job = job_id_in(parameters.get("job_id") or parameters.get("execution_id", ""))
        return AuditNote(
            AuditRetention(limits.keep_audit_ms, limits.keep_audit_bytes),
            is_person,
            self._detail,
            job,
            () if scope is None else scope.patterns,
            self.rule.admins_only,
            emits_event,
        )

    @cached_property
    def _detail(self) -> str:
        request, fields = self._request, {}
        codec = msgspec.json if request.body_format == "json" else msgspec.msgpack
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
            if self.rule.has_body:
                for name, raw in codec.decode(request.body, type=dict[str, msgspec.Raw]).items():
                    is_shown = name in _SHOWN and len(raw) <= _MAX_VALUE_BYTES
                    fields[name] = codec.decode(raw) if is_shown else msgspec.UNSET
        return clip(" ".join(_describe(fields)), _MAX_DETAIL_CHARS)


def _describe(fields: dict[str, object], prefix: str = "") -> Iterator[str]:
    for name, value in fields.items():
        items = value if isinstance(value, list) else [value]
        if name in _SHOWN and isinstance(value, dict):
            yield from _describe(value, f"{prefix}{name}.")
        elif name in _SHOWN and all(isinstance(one, str | int | float | None) for one in items):
            yield f"{prefix}{name}={json.dumps(value, ensure_ascii=False, separators=(',', ':'))}"
        elif value is not None:
            yield f"{prefix}{name}"


def _target_of(operation: Operation | None) -> str:
    """Name the object of a request whose path has none."""
    match operation:
        case operations.CreateApiKey():
            return operation.key.name
        case operations.SendMessage():
            return encode_execution_id(str(operation.job), operation.nominal_ms)
        case operations.DeclareJob():
            return operation.declaration.name
        case operations.DeclareQueue():
            return operation.queue
        case operations.DeclareLimit() | operations.PutJob():
            return operation.name
        case operations.MoveRuns():
            return operation.source
    return ""
