"""Reads a configuration file into `Settings`, and explains what is wrong with an invalid one."""

import os
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec import inspect

from timeball.client.messages.validation import UNKNOWN_FIELD, decode_text, explain, suggestion
from timeball.cluster.config.address import Address, parse_address, parse_listen_address
from timeball.cluster.config.environment import REFERENCE, Expander
from timeball.cluster.config.schema import ConfigError, ConfigFile, NodeTable
from timeball.cluster.config.settings import NodeSettings, Settings
from timeball.cluster.config.validation import (
    find_warnings,
    normalize_origins,
    require_loopback,
    validate,
)

MAX_SECRET_BYTES = 4096


def load_settings(path: Path, environ: Mapping[str, str] = os.environ) -> Settings:
    """Read and validate a configuration file. Raises ConfigError."""
    return parse_settings(read_text(path), path, environ)


def read_text(path: Path) -> str:
    """Return the text of a configuration file. Raises ConfigError."""
    try:
        return decode_text(path.read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigError(path, "", f"cannot be read: {_reason(error)}") from error


def parse_toml(text: str, path: Path) -> dict[str, Any]:
    """Parse the text of the file at `path`. Raises ConfigError."""
    try:
        return tomllib.loads(text.removeprefix("\ufeff"))  # tomllib refuses a byte order mark
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(path, "", f"is not valid TOML: {error}") from error


def settings_of(document: dict[str, Any], path: Path) -> Settings:
    """Validate the parsed file at `path`, without expanding variables. Raises ConfigError."""
    file = _convert(document, path)
    settings = _build(file, path)
    validate(settings)
    if file.auth is None:
        require_loopback(settings)
    return settings


def parse_settings(text: str, path: Path, environ: Mapping[str, str] = os.environ) -> Settings:
    """Validate `text` as the content of the file at `path`. Raises ConfigError."""
    document = parse_toml(text, path)
    warnings = list(_keep_literal_paths(document, path))
    expander = Expander(path, environ)
    document = expander.expand(document, inspect.type_info(ConfigFile))
    try:
        settings = settings_of(document, path)
    except ConfigError as error:
        if names := expander.variables.get(error.field):
            origin = f"the value comes from the environment: {', '.join(names)}"
            raise ConfigError(error.path, error.field, f"{error.detail} ({origin})") from error
        raise
    warnings += [*expander.warnings, *find_warnings(settings)]
    return msgspec.structs.replace(settings, warnings=tuple(warnings))


def _keep_literal_paths(document: dict[str, Any], path: Path) -> Iterator[str]:
    """Escape the references in a path that exists as written, and yield a warning for each.

    Releases up to 0.2.0 created a directory named ``${HOME}`` for ``data_dir = "${HOME}/data"``.
    Expanding that path after an upgrade would start the node without its data.
    """
    for table, key in ((document.get("process"), "process.data_dir"), (document, "secret_file")):
        name = key.rpartition(".")[2]
        written = table.get(name) if isinstance(table, dict) else None
        if not (isinstance(written, str) and REFERENCE.search(written)):
            continue
        nodes = document.get("nodes")
        tables = nodes if isinstance(nodes, list) else []
        names = [str(node.get("name")) for node in tables if isinstance(node, dict)]
        candidates = (path.parent / written.replace("{node}", node) for node in names)
        if existing := next(filter(os.path.exists, candidates), None):
            assert isinstance(table, dict)
            # A second dollar sign escapes a reference.
            table[name] = REFERENCE.sub(lambda found: f"${found[0]}", written)
            yield (
                f"{key}: {existing} exists, so the path is used literally; to use the "
                "environment variable, stop the nodes on this machine and move their files"
            )


def _convert(document: dict[str, Any], path: Path) -> ConfigFile:
    process = document.get("process")
    if isinstance(process, dict) and isinstance(process.get("log_level"), str):
        level = process["log_level"].lower()
        process["log_level"] = "warning" if level == "warn" else level
    try:
        return msgspec.convert(document, ConfigFile)
    except msgspec.ValidationError as error:
        raise ConfigError(path, *_explain_type(error)) from error


def _build(file: ConfigFile, path: Path) -> Settings:
    https = file.tls is not None and file.tls.dials_tls
    return Settings(
        path=path.absolute(),
        name=file.name,
        cluster_id=file.cluster_id,
        join=file.join,
        secret=_read_secret(file, path),
        secret_file=path.absolute().parent / file.secret_file if file.secret_file else None,
        nodes=tuple(_node(path, index, node, https) for index, node in enumerate(file.nodes)),
        queues=None if file.queues is None else frozenset(file.queues),
        limits=file.limits,
        process=normalize_origins(file.process, path),
        archive=file.archive,
        tls=file.tls,
        auth=file.auth if file.auth is not None and file.auth.enabled else None,
    )


def _node(path: Path, index: int, table: NodeTable, https: bool) -> NodeSettings:
    def address(key: str, text: str, default_port: int | None = None) -> Address:
        try:
            if default_port is None:
                return parse_address(text)
            return parse_listen_address(text, default_port)
        except ValueError as error:
            raise ConfigError(path, f"nodes[{index}].{key}", str(error)) from None

    def listen(key: str, text: str | None, advertised: Address) -> Address | None:
        return None if text is None else address(key, text, advertised.port)

    raft = address("raft", table.raft)
    http = address("http", table.http)
    return NodeSettings(
        name=table.name,
        raft=raft,
        http=http,
        raft_listen=listen("raft_listen", table.raft_listen, raft),
        http_listen=listen("http_listen", table.http_listen, http),
        https=https,
    )


def _read_secret(file: ConfigFile, path: Path) -> bytes:
    if file.secret is not None and file.secret_file is not None:
        raise ConfigError(path, "secret", "set either secret or secret_file, not both")
    if file.secret_file is None:
        # Some clusters need no secret; `validate` decides that.
        return (file.secret or "").encode()
    source = path.parent / file.secret_file
    try:
        # An editor or `echo` adds a newline, which must not give one node another secret.
        secret = source.read_bytes().strip()
    except OSError as error:
        raise ConfigError(path, "secret_file", f"{source}: {_reason(error)}") from error
    if len(secret) > MAX_SECRET_BYTES:
        raise ConfigError(path, "secret_file", f"{source}: more than {MAX_SECRET_BYTES} bytes")
    return secret


def _explain_type(error: msgspec.ValidationError) -> tuple[str, str]:
    """Return the invalid key and what is wrong with it."""
    key, detail = explain(error)
    if detail != UNKNOWN_FIELD:
        return key, detail
    name = key.rpartition(".")[2]
    places: dict[str, str] = {}
    for place, table in _tables():
        for field in table.fields:
            places.setdefault(field.encode_name, place)
    if name in places:
        return key, f"unknown key here; it belongs {places[name]}"
    return key, f"unknown key{suggestion(name, places)}"


def _tables() -> Iterator[tuple[str, inspect.StructType]]:
    """Yield each table of the file, with the words for its position."""
    root = inspect.type_info(ConfigFile)
    assert isinstance(root, inspect.StructType)
    yield "at the top of the file, before the first table", root
    for field in root.fields:
        kind = field.type.types[0] if isinstance(field.type, inspect.UnionType) else field.type
        if isinstance(kind, inspect.StructType):
            yield f"under [{field.encode_name}]", kind
        elif isinstance(kind, inspect.ListType) and isinstance(kind.item_type, inspect.StructType):
            yield f"under [[{field.encode_name}]]", kind.item_type


def _reason(error: OSError | ValueError) -> str:
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    return str(error)
