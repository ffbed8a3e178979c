"""Checks what the schema cannot express: the relations between settings, origins and hosts."""

import codecs
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec.structs import replace

from timeball.client.messages import MAX_QUEUE_PATTERNS, QUEUE_PATTERN
from timeball.cluster.config.schema import ConfigError, Process
from timeball.cluster.config.settings import Settings

MIN_SECRET_CHARACTERS = 16
_HOST = r"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*\.?"
_ORIGIN = re.compile(rf"(https?)://({_HOST}|\[[0-9a-f:.]+\])(?::([0-9]{{1,5}}))?/?")
_DEFAULT_PORTS = {"http": 80, "https": 443}
_MAX_PORT = 65_535
_KEYS_OR_NONE = (
    "add the lines that `timeball apikey generate --name admin` prints, or, to serve every caller "
    "without a key, write `enabled = false` under `[auth]`"
)


def validate(settings: Settings) -> None:
    """Raise ConfigError for the first rule that the settings break."""
    _validate_nodes(settings)
    _validate_cluster_id(settings)
    _validate_secret(settings)
    _validate_data_dir(settings)
    _validate_auth(settings)
    for field, detail in _sign_on_errors(settings):
        raise ConfigError(settings.path, f"auth.sso.{field}", detail)
    if settings.queues is not None and not settings.queues:
        detail = "an empty list would serve no queue; remove the key to serve any queue"
        raise ConfigError(settings.path, "queues", detail)
    limits = settings.limits
    if limits.idempotency_window_ms > limits.idempotency_max_window_ms:
        detail = f"must be at most idempotency_max_window_ms ({limits.idempotency_max_window_ms})"
        raise ConfigError(settings.path, "limits.idempotency_window_ms", detail)


def require_loopback(settings: Settings) -> None:
    """Raise ConfigError if a node of a file without `[auth]` would serve other machines."""
    for node in settings.nodes:
        if not node.http_bind.is_loopback:
            detail = (
                f"node {node.name} listens on {node.http_bind} without API keys, so anyone who "
                f"reaches it would be an admin; {_KEYS_OR_NONE}"
            )
            raise ConfigError(settings.path, "auth", detail)


def find_warnings(settings: Settings) -> Iterator[str]:
    """Yield probable mistakes. They are not errors, because a healthy cluster may have each."""
    size = len(settings.nodes)
    if size == 1:
        return  # the other mistakes only hurt nodes that must reach and trust each other
    if size % 2 == 0:  # a majority of 4 is 3, so 4 nodes survive one failure, as 3 do
        yield (
            f"nodes: {size} nodes survive no more failures than {size - 1}; "
            "use an even number only on the way to an odd one"
        )
    for index, node in enumerate(settings.nodes):
        for key, address in (("raft", node.raft), ("http", node.http)):
            if address.is_wildcard:
                yield (
                    f"nodes[{index}].{key}: other machines cannot connect to {address}; "
                    f"set {key} to this node's own address, and {key}_listen to the wildcard"
                )
    if settings.secret.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        yield (
            "secret_file: the file starts with a byte order mark, which counts as part of the "
            "secret; every node needs an exact copy of the file"
        )


def _validate_nodes(settings: Settings) -> None:
    nodes = settings.nodes
    if not nodes:
        raise ConfigError(settings.path, "nodes", "add a [[nodes]] table for each node")
    _reject_duplicates(settings, "name", [node.name for node in nodes])
    advertised = [str(one.normalized()) for node in nodes for one in (node.raft, node.http)]
    _reject_duplicates(settings, "address", advertised)
    for index, node in enumerate(nodes):
        if node.raft_bind == node.http_bind:
            key = "http_listen" if node.http_listen else "raft_listen"
            detail = f"HTTP and Raft would both listen on {node.http_bind}; use two ports"
            raise ConfigError(settings.path, f"nodes[{index}].{key}", detail)


def _validate_cluster_id(settings: Settings) -> None:
    if settings.cluster_id is None and not settings.join:
        return
    if not re.fullmatch("[0-9a-f]{32}", settings.cluster_id or ""):
        problem = (
            "join = true needs it" if settings.cluster_id is None else "expected 32 hex digits"
        )
        detail = f"{problem}; copy the id that `timeball cluster status` shows"
        raise ConfigError(settings.path, "cluster_id", detail)


def _validate_secret(settings: Settings) -> None:
    """Raft's port needs a secret or certificates, except for a single node on loopback."""
    if len(settings.secret) >= MIN_SECRET_CHARACTERS:
        return
    if settings.tls is not None and not settings.tls.accepts_plain:
        return  # certificates replace the secret
    remedy = f"set secret or secret_file to at least {MIN_SECRET_CHARACTERS} characters"
    if settings.tls is not None:
        remedy += ', or set tls.mode to "require"'
    for node in settings.nodes:
        for address in (node.raft_bind, node.http_bind):
            if not address.is_loopback:
                detail = f"{address} can be reached from outside this machine; {remedy}"
                raise ConfigError(settings.path, "secret", detail)
    if len(settings.nodes) > 1:
        detail = f"nodes need a shared secret to authenticate each other; {remedy}"
        raise ConfigError(settings.path, "secret", detail)


def _validate_data_dir(settings: Settings) -> None:
    hosts = [node.raft.host for node in settings.nodes]
    if "{node}" not in settings.process.data_dir and len(set(hosts)) < len(hosts):
        detail = "nodes that share a machine need separate directories; put {node} in the path"
        raise ConfigError(settings.path, "process.data_dir", detail)


def _validate_auth(settings: Settings) -> None:
    if settings.auth is None:
        return
    keys = settings.auth.keys
    for index, key in enumerate(keys):
        field = f"auth.keys[{index}]"
        # The value is never quoted: it may be the key itself, pasted by mistake.
        if not re.fullmatch("[0-9a-fA-F]{64}", key.sha256):
            detail = "expected the key's SHA-256 digest as 64 hex digits, not the key itself"
            raise ConfigError(settings.path, f"{field}.sha256", detail)
        if any(key.sha256.lower() == other.sha256.lower() for other in keys[:index]):
            raise ConfigError(settings.path, f"{field}.sha256", "this key is listed twice")
        if any(key.name == other.name for other in keys[:index]):
            raise ConfigError(settings.path, f"{field}.name", f"{key.name!r} is used twice")
    if not any(key.role == "admin" for key in keys):
        detail = f'no key has role = "admin", so nobody could manage API keys; {_KEYS_OR_NONE}'
        raise ConfigError(settings.path, "auth.keys", detail)


def _sign_on_errors(settings: Settings) -> Iterator[tuple[str, str]]:
    if settings.auth is None or (sso := settings.auth.sso) is None:
        return
    if not re.fullmatch("[A-Za-z0-9-]+", sso.header):
        yield "header", "expected the name of the header that holds the signed token"
    if "://" in sso.keys_file:
        yield "keys_file", "a node makes no outgoing calls; download the keys, and give the path"
    # The web UI leads there, so a `javascript:` URL must not pass.
    if sso.sign_out_url is not None and not re.match("/|https?://", sso.sign_out_url):
        yield "sign_out_url", "expected a URL, or a path such as /oauth2/sign_out"
    # These are compared exactly, so a pattern would silently match nothing.
    if any("*" in client for client in sso.trusted_clients):
        yield "trusted_clients", "expected exact client ids, without wildcards"
    if not sso.grants:
        yield "grants", "add an [[auth.sso.grants]] table, or nobody could sign in"
    for index, grant in enumerate(sso.grants):
        field = f"grants[{index}]"
        patterns = (*grant.queues, *grant.limits)
        if not (grant.groups or grant.people):
            yield field, 'give groups or people; people = ["*"] is everyone who signs in'
        named_people = set(grant.people) - {"*"}
        if any("*" in name for name in (*grant.groups, *named_people)):
            yield field, 'groups and people are exact names; only people = ["*"] is a wildcard'
        if grant.limits and not grant.queues:
            yield f"{field}.limits", "needs queues: a grant for all queues has all limits"
        if len(patterns) > MAX_QUEUE_PATTERNS:
            yield field, f"at most {MAX_QUEUE_PATTERNS} queues and limits; use prefixes"
        for pattern in patterns:
            if not re.match(QUEUE_PATTERN, pattern):
                yield field, f"{pattern!r} is not a name or a prefix such as 'billing-*'"


def _reject_duplicates(settings: Settings, what: str, values: Iterable[str]) -> None:
    seen: set[str] = set()
    for value in values:
        if value in seen:
            raise ConfigError(settings.path, "nodes", f"the {what} {value} is used twice")
        seen.add(value)


def normalize_origins(process: Process, path: Path) -> Process:
    """Return `process` with its origins written as browsers send them. Raises ConfigError."""
    for index, host in enumerate(process.allowed_hosts or ()):
        if not re.fullmatch(_HOST, host.lower()):
            detail = f"{host!r} is not a host name without a port, such as jobs.example.com"
            raise ConfigError(path, f"process.allowed_hosts[{index}]", detail)
    origins = []
    for index, text in enumerate(process.allowed_origins):
        found = _ORIGIN.fullmatch(text.lower())
        if found is None or int(found[3] or 0) > _MAX_PORT:
            detail = f"{text!r} is not an origin, such as https://app.example.com (no path, no *)"
            raise ConfigError(path, f"process.allowed_origins[{index}]", detail)
        scheme, host, port = found.groups()
        # Origins are compared as text, and a browser leaves out the default port.
        default = port is None or int(port) == _DEFAULT_PORTS[scheme]
        origins.append(f"{scheme}://{host}" if default else f"{scheme}://{host}:{int(port)}")
    return replace(process, allowed_origins=tuple(origins))
