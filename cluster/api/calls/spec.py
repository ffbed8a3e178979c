"""How an endpoint is declared, and the headers and path segments that endpoints share.

A declaration sits directly above its handler. Routing, the check for unknown query parameters,
body decoding and the OpenAPI document are all derived from it.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from timeball.client import errors, messages
from timeball.client.errors import TimeballError
from timeball.cluster.api.auth.permissions import (
    ADMIN,
    ADMIN_CLUSTER,
    BACKUP,
    OPERATE,
    PUBLIC,
    WORK,
    Permission,
)
from timeball.cluster.api.calls.auditing import AuditRule
from timeball.cluster.api.calls.call import EndpointHandler
from timeball.cluster.api.calls.consistency import CONSISTENCY
from timeball.cluster.wire.query import Identifier, Parameter

Kind = Literal["read", "write", "leader", "local", "plain"]
"""Which node serves a request, and from what. The default is `read` for GET, otherwise `write`.

- `read`: any node, from replicated state. Accepts `min_index` and `consistency`.
- `write`: the leader, through the log. Followers forward it.
- `leader`: the leader, from its memory. Followers forward it.
- `local`: the node that receives it.
- `plain`: like `local`, but in one fixed format, without content negotiation.
"""

_TAG = r'(W/)?"[!#-~]*"'
EntityTags = Annotated[str, Meta(pattern=rf"\A(\*|{_TAG}( ?, ?{_TAG})*)\Z")]
"""The value of `If-Match` (RFC 9110)."""

PATHS = {
    parameter.name: parameter
    for parameter in (
        Parameter("job_id", Identifier, "The job id, as returned when it was created.", "path"),
        Parameter("stream", messages.StreamName, "The name of a stream.", "path"),
        Parameter("execution_id", Identifier, "The execution id, from a create or claim.", "path"),
        Parameter("workflow_id", Identifier, "The workflow id, from its creation.", "path"),
        Parameter("bulk_id", Identifier, "The bulk action's id, from its start.", "path"),
        Parameter("request_id", Identifier, "The `request_id` in the claim's response.", "path"),
        Parameter("queue", messages.QueueName, "The queue name.", "path"),
        Parameter("task", messages.TaskName, "The name of a task.", "path"),
        Parameter("tenant", str, "The tenant, percent-encoded.", "path"),
        Parameter("worker", messages.WorkerName, "The name that the worker claims under.", "path"),
        Parameter("version", messages.VersionName, "`APP@VERSION`, such as `shop@1.4`.", "path"),
        Parameter("name", messages.JobName, "The name of the resource.", "path"),
    )
}
"""The variable segments of all paths, by name."""


def prefer(description: str) -> Parameter:
    """Declare the preferences that an endpoint honours."""
    return Parameter("Prefer", str, description, "header")


def boolean(name: str, description: str, default: str | None = None) -> Parameter:
    """Declare a query parameter that is `true` or `false`."""
    return Parameter(name, Literal["true", "false"], description, default=default)


IDEMPOTENCY_KEY_HEADER = Parameter(
    "Idempotency-Key",
    messages.Key,
    "Alternative to the body's `idempotency_key`. Printable UTF-8, bare or in double quotes.",
    "header",
)
REQUEST_ID_HEADER = Parameter(
    "Timeball-Request-Id",
    messages.RequestId,
    "A unique id chosen by the client. A retry with the same id takes effect at most once."
    " Printable UTF-8.",
    "header",
)
IGNORED_REQUEST_ID = Parameter(
    REQUEST_ID_HEADER.name, str, "Ignored, because `message_id` identifies a repeat.", "header"
)
PREFER_MINIMAL = prefer("`return=minimal`: omit the items that succeeded from the response.")
PREFER_DEFERRING = prefer(
    "`debounced=deferred`: list the debounced dead letters in `deferred` and leave them dead."
)
IF_MATCH_HEADER = Parameter(
    "If-Match",
    EntityTags,
    "Apply the change only if the current version has one of these entity tags; `*` matches any.",
    "header",
)
IF_NONE_MATCH_HEADER = Parameter(
    "If-None-Match", Literal["*"], "`*`: create only, and fail if the name is taken.", "header"
)


class ErrorReply(NamedTuple):
    """One way in which a request can fail: the error class and its HTTP status."""

    kind: type[TimeballError]
    status: int


class Reply(msgspec.Struct, frozen=True):
    """A successful response: a message, or text of `media_type`, and the headers it always has."""

    message: type[msgspec.Struct] | None
    description: str
    headers: tuple[str, ...] = ()
    media_type: str = ""


class Endpoint(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """One method and path, with its handler and everything that it accepts and returns."""

    method: str
    path: str
    """Segments in braces match any one segment. Each is described in `PATHS`."""
    handler: EndpointHandler
    id: str
    """The OpenAPI `operationId`. Generated clients use it, so it never changes. The default is the
    handler's name in camel case."""
    summary: str
    description: str = ""
    """The rules of this endpoint alone, in Markdown. Those that span several requests belong in
    docs/reference/protocol.md and its pages."""
    tag: str
    """The OpenAPI tag that groups it with related endpoints."""
    kind: Kind
    permission: Permission
    """What an API key needs, if the cluster requires keys."""
    replies: dict[int, Reply]
    problems: tuple[type[TimeballError] | ErrorReply, ...] = ()
    """Errors in addition to those of its kind, and to NotFound for an id or name in its path. A
    class stands for its default status."""
    parameters: tuple[Parameter, ...] = ()
    """Query parameters and headers. Any other query parameter is rejected."""
    body: type[msgspec.Struct] | None = None
    """The type that `ApiCall.body` decodes."""
    body_required: bool = True
    """If false, a missing body is decoded as `body()`."""
    idempotent: bool = False
    """Whether the handler proposes through `writes.Write`."""
    audit: Literal["default", "always", "operators", "people", "never"] = "default"
    """Whose requests the audit log records. By default everyone's for a `write`, but only those of
    people if it is for workers. `operators` are people, and keys with the role operate or admin."""
    audit_as: str = ""
    """The action in its audit entries, if that is another endpoint's `id`."""
    prefers_leader: bool = False
    """For a read: followers forward it while there is a leader, which knows more."""
    long_poll: bool = False
    """Whether a client that half-closes its connection always counts as disconnected."""
    enqueues: bool = False
    """Whether it only adds jobs, so that an overrun leader may refuse it (decision 0058)."""
    ignores_query: bool = False
    """Whether any query string is accepted, because probes and scrapers add their own."""

    @property
    def name(self) -> str:
        """The method and the path, such as `GET /v1/jobs`."""
        return f"{self.method} {self.path}"

    @property
    def is_admin_action(self) -> bool:
        """Whether it changes something that only the roles operate, backup and admin may change."""
        # Comparing the roles includes the cluster-wide permissions. `OPERATE_OR_SUBMIT` is left
        # out, because programs use those endpoints for their own jobs.
        privileged = (OPERATE.roles, BACKUP.roles, ADMIN.roles)
        return self.method != "GET" and self.permission.roles in privileged

    @property
    def audit_rule(self) -> AuditRule | None:
        """How its requests are audited; None if they are not."""
        # A write has to opt out, so that a new endpoint cannot be forgotten (decision 0050).
        if self.audit == "never" or (self.audit == "default" and self.kind != "write"):
            return None
        return AuditRule(
            self.audit_as or self.id,
            operators_only=self.audit == "operators",
            # Workers send several requests for every job, and must not pay for an entry each.
            people_only=self.audit == "people" or self.permission is WORK,
            # These entries are about the whole cluster, such as its keys, members and backups,
            # which a reader must not learn of.
            admins_only=self.permission in (ADMIN_CLUSTER, BACKUP),
            emits_event=self.is_admin_action or self.audit == "operators",
            has_body=self.body is not None,
        )

    def all_parameters(self) -> list[Parameter]:
        """Return the declared parameters and those implied by the path and kind."""
        return [
            *(PATHS[name] for name in re.findall(r"{(\w+)}", self.path)),
            *(CONSISTENCY if self.kind == "read" else ()),
            *self.parameters,
            *((REQUEST_ID_HEADER,) if self.idempotent else ()),
        ]

    def own_problems(self) -> list[ErrorReply]:
        """Return the declared errors and the one that the path implies."""
        may_be_absent = re.search(
            r"{(?!worker|request_id|tenant)", self.path
        )  # any of those may be named
        return _error_replies(*self.problems, *([errors.NotFound] if may_be_absent else []))

    def all_problems(self) -> list[ErrorReply]:
        shared: list[type[TimeballError]] = [*ANY_REQUEST, *BY_KIND[self.kind]]
        if self.idempotent:
            shared.append(errors.KeyReused)
        if self.permission is not PUBLIC:
            # A node that is cut off cannot verify a key, and responds with `Unavailable`.
            shared += [errors.Unauthenticated, errors.PermissionDenied, errors.Unavailable]
        return _error_replies(*self.own_problems(), *shared)


def _error_replies(*given: type[TimeballError] | ErrorReply) -> list[ErrorReply]:
    """Return each error once, sorted by status."""
    replies = {one if isinstance(one, ErrorReply) else ErrorReply(one, one.status) for one in given}
    return sorted(replies, key=lambda each: (each.status, each.kind.code))


class Endpoints(list[Endpoint]):
    """The endpoints of one module."""

    def __init__(self, tag: str) -> None:
        """`tag` is the default OpenAPI tag."""
        super().__init__()
        self._tag = tag
        self.get = partial(self.declare, "GET")
        self.post = partial(self.declare, "POST")
        self.put = partial(self.declare, "PUT")
        self.patch = partial(self.declare, "PATCH")
        self.delete = partial(self.declare, "DELETE")

    def declare[H: EndpointHandler](
        self, method: str, path: str, **fields: Any
    ) -> Callable[[H], H]:
        """Return a decorator that adds its function as a handler. `fields` are `Endpoint`'s."""

        def add(handler: H) -> H:
            kind = "read" if method == "GET" else "write"
            given = {"tag": self._tag, "kind": kind, **fields}
            if "id" not in given:  # a compiled nested function may have no name
                given["id"] = re.sub("_(.)", lambda found: found[1].upper(), handler.__name__)
            self.append(Endpoint(method=method, path=path, handler=handler, **given))
            return handler

        return add


LIMIT_REACHED = ErrorReply(errors.Overloaded, 429)

ANY_REQUEST = (
    errors.InvalidRequest,
    errors.TooLarge,
    errors.UnsupportedMediaType,
    errors.Overloaded,
    errors.InternalError,
)
"""Errors of every endpoint: any request may carry a body, and each needs a connection."""
BY_KIND: dict[Kind, tuple[type[TimeballError], ...]] = {
    "read": (errors.NotAcceptable, errors.NotCaughtUp, errors.Unavailable),
    "write": (errors.NotAcceptable, errors.Unavailable, errors.StorageFull, errors.OutcomeUnknown),
    "leader": (errors.NotAcceptable, errors.Unavailable),
    "local": (errors.NotAcceptable,),
    "plain": (),
}
