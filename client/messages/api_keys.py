"""API keys: creating them, and how they are listed."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from timeball.client.messages.base import MAX_DELAY_MS, QUEUE_NAME, Answer, Instant, Request

ApiKeyRole = Literal["submit", "work", "read", "operate", "backup", "admin"]
ApiKeyName = Annotated[str, Meta(pattern=QUEUE_NAME)]
QUEUE_PATTERN = r"\A[A-Za-z0-9][A-Za-z0-9_.-]{0,63}\*?\Z"
"""A queue name, or a prefix followed by `*`."""
SHA256_HEX = r"\A[0-9a-fA-F]{64}\Z"
MAX_QUEUE_PATTERNS = 32
# The node checks the pattern itself. It also applies this maximum to `queues` and `limits`
# together.
NamePatterns = Annotated[
    tuple[Annotated[str, Meta(extra_json_schema={"pattern": QUEUE_PATTERN})], ...],
    Meta(max_length=MAX_QUEUE_PATTERNS),
]
ApiKeyState = Literal["active", "expired", "revoked"]


class NewApiKey(Request, frozen=True, kw_only=True, omit_defaults=True):
    """An API key to create.

    `queues` limits the key to these queue names, or prefixes followed by `*`; empty means all
    queues. The key expires at `expires_at` or after `expires_after_ms`; give at most one. With
    `sha256`, the caller has generated the key and sends only its SHA-256 hash in hex. Otherwise the
    cluster generates the key.
    """

    name: ApiKeyName
    roles: Annotated[tuple[ApiKeyRole, ...], Meta(min_length=1, max_length=6)]
    queues: NamePatterns = ()
    limits: NamePatterns = ()
    """The named limits that a key with `queues` may use, in the same form. Default: none."""
    expires_at: Instant | None = None
    expires_after_ms: Annotated[int, Meta(ge=1, le=MAX_DELAY_MS)] | None = None
    # The node checks this pattern itself and does not quote the text, which may be the key.
    sha256: Annotated[str, Meta(extra_json_schema={"pattern": SHA256_HEX})] | None = None


class ApiKeyView(Answer, frozen=True, kw_only=True):
    """An API key without its secret. An empty `queues` means all queues.

    A `static` key is defined in the configuration file of the node that responded, and has no
    `created_at`.
    """

    name: str
    # Unlike `ApiKeyRole`, plain strings let a client decode a role that a later release adds.
    roles: tuple[str, ...]
    queues: tuple[str, ...]
    state: ApiKeyState
    created_at: str | None
    expires_at: str | None
    revoked_at: str | None
    static: bool = False
    limits: tuple[str, ...] = ()
    """The named limits that a key with `queues` may use."""


class ApiKeyCreated(ApiKeyView, frozen=True, kw_only=True):
    """A new API key. `key` is the secret, which is not stored and cannot be shown again.

    Over HTTP, `key` is null if the request gave `sha256` or repeated an earlier request.
    """

    key: str | None

    def __repr__(self) -> str:
        """Leave out the secret, so that logging the object does not reveal it."""
        return f"ApiKeyCreated(name={self.name!r}, roles={self.roles!r}, queues={self.queues!r})"


class ApiKeyList(Answer, frozen=True):
    """One page of API keys, by name. `cursor` requests the next page; None on the last."""

    api_keys: list[ApiKeyView]
    cursor: str | None
    applied_index: int


class RoleGrant(Answer, frozen=True, kw_only=True):
    """One role of the caller, and the queues in which it holds. An empty `queues` means all."""

    role: str
    queues: tuple[str, ...]


class Identity(Answer, frozen=True, kw_only=True):
    """What the caller may do. An empty `queues` means all queues."""

    key_name: str | None
    """None if the cluster requires no API key. Every caller is then an admin."""
    roles: tuple[str, ...]
    """Those that hold in all of `queues`."""
    queues: tuple[str, ...]
    limits: tuple[str, ...] = ()
    """The named limits that a key with `queues` may use."""
    is_person: bool = False
    """Whether the caller came through single sign-on. `key_name` is then the person's name."""
    grants: tuple[RoleGrant, ...] = ()
    """Every role of a person, who may have different ones in different queues."""
    sign_out_url: str | None = None
    directory_url: str | UnsetType = UNSET
    """The address `dir:PATH`, if this is a directory's node. Its file permissions replace keys."""
