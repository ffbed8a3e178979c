"""The public keys that sign-on tokens are verified with, reloaded when their file changes.

A node makes no outgoing calls, so something else keeps the file current. A file that is missing or
invalid stops no node: the previous keys stay in use, and the attention list reports it.
"""

import asyncio
import json
import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import jwt
import msgspec

from timeball.cluster.config.schema import ConfigError
from timeball.cluster.config.settings import Settings
from timeball.cluster.health.node_health import Found

POLL_S = 2.0
MIN_RSA_BITS = 2048
"""RFC 7518, section 3.3."""
_ALGORITHMS = {
    "RSA": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    "P-256": ("ES256",),
    "P-384": ("ES384",),
    "P-521": ("ES512",),
    "Ed25519": ("EdDSA", "Ed25519"),
    "Ed448": ("EdDSA", "Ed448"),
}
"""By key type or curve. With a shared secret, any reader of the file could sign a token."""

for _name in ("Ed25519", "Ed448"):  # RFC 9864 names EdDSA by its curve
    with suppress(ValueError):  # already registered
        jwt.register_algorithm(_name, jwt.get_algorithm_by_name("EdDSA"))

_log = logging.getLogger(__name__)


class _KeySet(msgspec.Struct):
    keys: list[dict[str, Any]]


class SigningKey(NamedTuple):
    """A public key, bound to each algorithm that a token may use with it."""

    key_id: str | None
    bound: list[jwt.Key]


class SigningKeys:
    """The keys in `auth.sso.keys_file`."""

    def __init__(self, settings: Settings) -> None:
        assert settings.auth is not None
        assert settings.auth.sso is not None
        self._config_path = settings.path
        self._path = settings.path.parent / settings.auth.sso.keys_file
        self._content: bytes | None = None
        self._task: asyncio.Task[None] | None = None
        self.current: tuple[SigningKey, ...] = ()
        """Replaced by another object when the file changes."""
        self.error: ConfigError | None = None
        """Why the latest reload failed."""
        self.skipped = ""
        """Which keys of the file are weak or malformed."""
        self.reload()

    def reload(self) -> None:
        """Switch to the keys in the file if it is valid, and otherwise set `error`."""
        try:
            content = self._path.read_bytes()
            # A new `current` makes `SignOn` verify every cached token again.
            if content != self._content:
                (self.current, self.skipped) = _parse(content)
                self._content = content
        except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
            self.error = ConfigError(
                self._config_path, "auth.sso.keys_file", _explain(self._path, error)
            )
        else:
            self.error = None

    def problems(self) -> Iterator[Found]:
        """Report a file or a key that could not be loaded."""
        if error := self.error:
            effect = "it keeps its previous keys" if self.current else "nobody can sign in"
            yield "signing_keys", "warning", f"{effect}: {error.detail}"
        elif self.skipped:
            yield "signing_keys", "warning", f"it uses only some of {self._path}: {self.skipped}"

    def start(self) -> None:
        self._task = asyncio.create_task(self._watch())

    def stop(self) -> None:
        """Stop watching the file. Safe to call twice."""
        if self._task is not None:
            self._task.cancel()

    async def _watch(self) -> None:
        logged = None
        while True:
            state = str(self.error or f"signing keys: {[key.key_id for key in self.current]}")
            if state != logged:
                _log.log(logging.WARNING if self.error else logging.INFO, "%s", state)
                logged = state
            await asyncio.sleep(POLL_S)
            # A slow file system must not block the event loop, which also runs consensus.
            await asyncio.to_thread(self.reload)


def _parse(content: bytes) -> tuple[tuple[SigningKey, ...], str]:
    """Return the usable keys, and what is wrong with others.

    A bad key does not invalidate the file, because that would keep withdrawn keys in use.
    """
    # Unlike msgspec, `json` accepts UTF-16 and a byte order mark, which PowerShell writes.
    entries = msgspec.convert(json.loads(content), _KeySet).keys
    # In a JSON Web Key, `d` is the private part and `k` a shared secret. Whoever reads such a file
    # could sign tokens, so it is refused as a whole.
    if any("d" in entry or "k" in entry for entry in entries):
        raise ValueError("it holds a private or shared key")
    keys = []
    skipped = []
    for number, entry in enumerate(entries, 1):
        try:
            if key := _signing_key(entry):
                keys.append(key)
        except ValueError as error:
            skipped.append(f"key {entry.get('kid', number)!r} {error}")
    if not keys:
        raise ValueError(
            f"it holds no RSA, EC or EdDSA key for signatures; RSA needs {MIN_RSA_BITS} bits"
        )
    return tuple(keys), "; ".join(skipped)


def _signing_key(entry: dict[str, Any]) -> SigningKey | None:
    """Return None for a key of another type or purpose. Raises ValueError for a bad one."""
    try:
        kind = entry["crv"] if entry["kty"] in ("EC", "OKP") else entry["kty"]
        possible = _ALGORITHMS.get(kind, ())
        algorithms = [name for name in possible if name == (entry.get("alg") or name)]
        verifies = "verify" in (entry.get("key_ops") or ["verify"])
        # An issuer's set may also have keys for encryption, which are no reason for a warning.
        if not (algorithms and verifies and entry.get("use") in (None, "sig")):
            return None
        key = jwt.PyJWK(entry, possible[0])
    except jwt.PyJWTError, KeyError, TypeError, ValueError:
        raise ValueError("is malformed") from None
    if kind == "RSA" and key.key.key_size < MIN_RSA_BITS:
        raise ValueError(f"has fewer than {MIN_RSA_BITS} bits")
    return SigningKey(key.key_id, [jwt.Key.load(key.key, name) for name in algorithms])


def _explain(path: Path, error: Exception) -> str:
    reason = error.strerror if isinstance(error, OSError) else error
    if isinstance(error, json.JSONDecodeError):
        reason = f"it is not valid JSON: {error}"
    return f"cannot use {path} ({reason}); save the issuer's JSON Web Key Set (its jwks_uri) there"
