"""The public keys that sign-on tokens are verified with, reloaded when their file changes.

A node makes no outgoing calls, so something else keeps the file current. A file that is missing or
invalid stops no node: the previous keys stay in use, and the attention list reports it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jwt
import msgspec

from timeball.cluster.config.schema import ConfigError
from timeball.cluster.config.settings import Settings
from timeball.cluster.health.node_health import Found

POLL_S = 2.0
ALGORITHMS = frozenset(
    {"RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"}
)
"""Asymmetric only: with a shared secret, any reader of the file could sign a token."""

_log = logging.getLogger(__name__)


class _KeySet(msgspec.Struct):
    keys: list[dict[str, Any]]


class SigningKeys:
    """The keys in `auth.sso.keys_file`."""

    def __init__(self, settings: Settings) -> None:
        assert settings.auth is not None
        assert settings.auth.sso is not None
        self._config_path = settings.path
        self._path = settings.path.parent / settings.auth.sso.keys_file
        self._content: bytes | None = None
        self._task: asyncio.Task[None] | None = None
        self.current: tuple[jwt.PyJWK, ...] = ()
        """Replaced by another object when the file changes."""
        self.error: ConfigError | None = None
        """Why the latest reload failed."""
        self.reload()

    def reload(self) -> None:
        """Switch to the keys in the file if it is valid, and otherwise set `error`."""
        try:
            content = self._path.read_bytes()
            if content != self._content:
                self.current, self._content = _parse(content), content
        except (OSError, ValueError, msgspec.DecodeError) as error:
            self.error = ConfigError(
                self._config_path, "auth.sso.keys_file", _explain(self._path, error)
            )
        else:
            self.error = None

    def problems(self) -> Iterator[Found]:
        """Report a file that could not be loaded."""
        if error := self.error:
            effect = "it keeps its previous keys" if self.current else "nobody can sign in"
            yield "signing_keys", "warning", f"{effect}: {error.detail}"

    def start(self) -> None:
        """Start watching the file."""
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
            await asyncio.to_thread(self.reload)


def _parse(content: bytes) -> tuple[jwt.PyJWK, ...]:
    keys = []
    for entry in msgspec.json.decode(content, type=_KeySet).keys:
        if "d" in entry or "k" in entry:
            raise ValueError("it holds a private or shared key")
        try:
            key = jwt.PyJWK(entry)
        except (jwt.PyJWTError, KeyError, TypeError, NotImplementedError):
            continue  # providers also publish keys for other purposes
        if key.algorithm_name in ALGORITHMS and key.public_key_use in (None, "sig"):
            keys.append(key)
    if not keys:
        raise ValueError("it holds no RSA, EC or EdDSA key for signatures")
    return tuple(keys)


def _explain(path: Path, error: Exception) -> str:
    reason = error.strerror if isinstance(error, OSError) else error
    return f"cannot use {path} ({reason}); save the issuer's JSON Web Key Set (its jwks_uri) there"
