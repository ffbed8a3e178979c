"""The settings of one node that has no configuration file, as on a hosting platform.

Nothing in them depends on the machine's name or address, which may change at each deploy. The names
are those that `timeball init` uses by default, so its file can take over the data directory.
"""

import os
import re
import socket
from collections.abc import Mapping
from pathlib import Path

import msgspec

from timeball.client.messages.key_secrets import key_digest
from timeball.cluster.config.address import PORTS, Address
from timeball.cluster.config.schema import Auth, ConfigError, LimitsSection, Process, StaticKey
from timeball.cluster.config.settings import NodeSettings, Settings

DATA_DIR = "TIMEBALL_DATA_DIR"
ADMIN_KEY = "TIMEBALL_ADMIN_KEY"
BACKUP_EVERY = "TIMEBALL_BACKUP_EVERY_MS"
PORT = "PORT"
"""Hosting platforms set it. Kubernetes would set a prefixed name to the URL of a service."""
NODE = "a"
MIN_KEY_CHARACTERS = 32
"""Keys are looked up by a fast hash, and nothing limits guesses, so a password is not enough."""

_SOURCE = Path("environment")
_LOOPBACK = "127.0.0.1"


def single_node_settings(environ: Mapping[str, str] = os.environ) -> Settings:
    """Read the variables. Without an admin key the node listens on loopback. Raises ConfigError."""
    key = _admin_key(environ)
    port = _port(environ)
    everywhere = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
    node = NodeSettings(
        NODE,
        raft=Address(_LOOPBACK, 7101),
        raft_listen=Address(_LOOPBACK, 0),  # it has no peers, so any free port will do
        http=Address(_LOOPBACK, port),
        http_listen=Address(everywhere, port) if key else None,
    )
    admin = StaticKey(name="admin", role="admin", sha256=key_digest(key).hex()) if key else None
    warning = f"{ADMIN_KEY} is not set, so the node listens only on loopback, and requires no key"
    return Settings(
        path=_SOURCE,
        has_file=False,
        name="timeball",
        # The node has no peers, and a random secret keeps a local process from posing as one.
        secret=os.urandom(32),
        nodes=(node,),
        queues=None,
        limits=_limits(environ),
        process=Process(data_dir=str(_data_dir(environ) / "{node}")),
        auth=Auth(keys=(admin,)) if admin else None,
        warnings=() if key else (warning,),
    )


def _value(environ: Mapping[str, str], name: str) -> str | None:
    """Return a variable without surrounding space. No error quotes it, because it may be a key."""
    if name not in environ:
        return None
    value = environ[name].strip()
    if not value:
        raise ConfigError(_SOURCE, name, "is empty; give it a value, or unset it")
    # An env file or a platform's form may pass quotes and `$NAME` on, which a shell would not.
    if value[0] in "\"'“‘$":
        detail = f"begins with {value[0]}, which is taken literally; write the value itself"
        raise ConfigError(_SOURCE, name, detail)
    if re.search(r"\s#|[\r\n]", value):  # a directory with such a name is not on the volume
        raise ConfigError(_SOURCE, name, "contains a comment or a line break; remove it")
    return value


def _data_dir(environ: Mapping[str, str]) -> Path:
    value = _value(environ, DATA_DIR)
    if value is None:
        raise ConfigError(_SOURCE, DATA_DIR, "is not set; name a directory on a persistent disk")
    return Path(value).expanduser().absolute()


def _port(environ: Mapping[str, str]) -> int:
    value = _value(environ, PORT) or "7001"
    if not re.fullmatch("[0-9]{1,5}", value) or int(value) not in PORTS:
        raise ConfigError(_SOURCE, PORT, "expected a number from 1 to 65535")
    return int(value)


def _limits(environ: Mapping[str, str]) -> LimitsSection:
    value = _value(environ, BACKUP_EVERY)
    try:
        return msgspec.convert(
            {"backup_every_ms": value} if value else {}, LimitsSection, strict=False
        )
    except msgspec.ValidationError as error:
        detail = "expected a number of milliseconds, from 0 to a year"
        raise ConfigError(_SOURCE, BACKUP_EVERY, detail) from error


def _admin_key(environ: Mapping[str, str]) -> str | None:
    key = _value(environ, ADMIN_KEY)
    if key is not None and not re.fullmatch(f"[!-~]{{{MIN_KEY_CHARACTERS},}}", key):
        detail = (
            f"expected at least {MIN_KEY_CHARACTERS} random ASCII characters without spaces; "
            "make a key with `openssl rand -hex 32`"
        )
        raise ConfigError(_SOURCE, ADMIN_KEY, detail)
    return key
