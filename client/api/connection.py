"""Resolves a client's node URLs, API key and CA file from its arguments and the environment.

An argument overrides its environment variable. An empty variable counts as unset, and an empty
argument means "none, whatever the environment says". If neither has an address, `fallback_urls`
has the next in line. No error of this module contains the key.
"""

import ipaddress
import os
import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.messages.validation import decode_text
from timeball.client.runtime import django_project
from timeball.client.runtime.dev_ports import is_dev_worker, project_urls
from timeball.client.runtime.directory_layout import SCHEME, is_directory, parse_directory
from timeball.client.runtime.mistakes import caller_level
from timeball.client.transport.flow import Secret
from timeball.client.transport.http1 import split_url
from timeball.client.transport.tls import TrustStore

DEFAULT_URLS = ("http://127.0.0.1:7001", "http://127.0.0.1:7002", "http://127.0.0.1:7003")
"""The addresses of `timeball dev`."""
MAX_URLS = 32
MAX_KEY_FILE_BYTES = 16 * 1024

URLS_VARIABLE = "TIMEBALL_URLS"
API_KEY_VARIABLE = "TIMEBALL_API_KEY"
API_KEY_FILE_VARIABLE = "TIMEBALL_API_KEY_FILE"
CA_FILE_VARIABLE = "TIMEBALL_CA_FILE"
FAILOVER_WAIT_VARIABLE = "TIMEBALL_FAILOVER_WAIT_MS"
MIN_FAILOVER_WAIT_MS = 500

_KEY = re.compile(r"[A-Za-z0-9._~+/-]{1,1024}=*")
"""What a Bearer credential may contain (RFC 6750). This also rules out header injection."""
_MAY_BE_A_KEY = re.compile(r"[\w-]{24,}")
_KEY_WITHOUT_URLS = (
    "an API key is set but no node URL is, and a key is never sent to the default "
    f"addresses; set {URLS_VARIABLE}, or pass urls or --url"
)

FilePath = str | os.PathLike[str]
Address = Sequence[str] | FilePath
"""The URLs of a cluster, a `dir:` address, or the `Path` of a directory."""

_default_urls: tuple[str, ...] = ()
"""From `configure(default=...)`."""


class InsecureKeyWarning(UserWarning):
    """An API key will be sent unencrypted to a host other than this machine."""


@dataclass(frozen=True)
class ConnectionSettings:
    """Where a cluster is and how to authenticate to it. Build it with `resolve`."""

    urls: tuple[str, ...]
    api_key: Secret | None
    trust: TrustStore
    is_default: bool = False
    """Nothing has named a cluster, so `urls` are those of `timeball dev`."""
    is_given: bool = field(default=False, compare=False, repr=False)
    """The URLs were an argument, and do not come from the environment."""

    @property
    def may_be_dev(self) -> bool:
        """Whether the nodes are local and open, like those of `timeball dev`."""
        is_plain = all(url.lower().startswith("http:") for url in self.urls)
        # Errors suggest `timeball dev` only for such nodes.
        return self.api_key is None and is_plain and is_local(self.urls)

    def as_environment(self) -> dict[str, str]:
        """Return the variables that give another process the same access, including the key."""
        return {
            URLS_VARIABLE: ",".join(self.urls),
            API_KEY_VARIABLE: self.api_key or "",
            CA_FILE_VARIABLE: str(self.trust.ca_file or ""),
        }


Urls = Address | ConnectionSettings | None
"""The `urls` argument of a client. Resolved settings are used as they are."""


class Where(NamedTuple):
    """The arguments of `resolve` that one source gives. The others are None."""

    urls: Urls = None
    api_key: str | None = None
    api_key_file: FilePath | None = None
    ca_file: FilePath | None = None

    @property
    def has_key(self) -> bool:
        """Whether it gives the key, in either form."""
        return self.api_key is not None or self.api_key_file is not None

    @property
    def names_cluster(self) -> bool:
        """Whether it has an address, or a key, which is then for the variable's cluster."""
        if self.urls is not None:
            return True
        return self.has_key and bool(os.environ.get(URLS_VARIABLE, "").strip())

    def over(self, other: Where) -> Where:
        """Fill in from `other` what is not given. The two forms of the key count as one."""
        with_key = self if self.has_key else other
        return Where(
            urls=other.urls if self.urls is None else self.urls,
            api_key=with_key.api_key,
            api_key_file=with_key.api_key_file,
            ca_file=other.ca_file if self.ca_file is None else self.ca_file,
        )


def resolve(
    urls: Urls,
    api_key: str | None = None,
    api_key_file: FilePath | None = None,
    ca_file: FilePath | None = None,
    *,
    use_environment: bool = True,
    urls_later: bool = False,
) -> ConnectionSettings:
    """Combine arguments with the environment. Raises ValueError, naming the setting.

    With `urls_later`, an application that is not imported yet may name the cluster. A key without
    URLs then gives settings without any, which must go through `completed`.
    """
    if isinstance(urls, ConnectionSettings):
        return urls
    environ: Mapping[str, str] = os.environ if use_environment else {}
    key = _find_key(api_key, api_key_file, environ)
    named = named_urls() if urls is None and use_environment else []
    if urls is not None:
        bases = parse_urls(urls)
    elif named:
        bases = named
    elif urls_later and key is not None:
        # A key from the environment is left out, because `completed` would put it in place of the
        # application's own.
        argument = key if api_key or api_key_file else None
        return ConnectionSettings((), argument, _trust_store(ca_file, environ), is_default=True)
    elif key is not None:  # any local user could be listening on the default ports
        raise ValueError(_KEY_WITHOUT_URLS)
    else:
        bases = project_urls() or list(DEFAULT_URLS)
    trust = _trust_store(ca_file, environ)
    if key is not None:
        _warn_if_unencrypted(bases)
    return ConnectionSettings(
        tuple(bases), key, trust, urls is None and not named, urls is not None
    )


def named_urls() -> list[str]:
    """Return the address of a client that is given none; [] if nothing names one.

    Raises ValueError, naming the setting.
    """
    listed = split_variable(os.environ.get(URLS_VARIABLE, ""))
    return _parse_setting(",".join(listed), URLS_VARIABLE) if listed else fallback_urls()


def fallback_urls() -> list[str]:
    """Return the address that applies without the variable `TIMEBALL_URLS`, or []."""
    of_django = _setting_of_django()
    if of_django:
        return _parse_setting(of_django, f"{URLS_VARIABLE} in Django's settings")
    return list(_default_urls)


def _setting_of_django() -> Address | None:
    """The setting is often a copy of the variable, which gives "" or [""] if that is not set."""
    given: Address | None = django_project.setting(URLS_VARIABLE)
    if isinstance(given, str):
        return split_variable(given)
    if isinstance(given, list | tuple):
        return [each for each in given if each and str(each).strip()]
    return given


def set_default_urls(urls: Sequence[str]) -> None:
    """Set the last address that `fallback_urls` tries; () for none."""
    global _default_urls
    _default_urls = tuple(urls)


def address_inputs() -> tuple[object, ...]:
    """Return all that `named_urls` depends on, as the key of a cache."""
    return os.environ.get(URLS_VARIABLE), str(django_project.setting(URLS_VARIABLE)), _default_urls


def hides_variable(urls: Sequence[str]) -> bool:
    """Return whether `urls` is a directory, while `TIMEBALL_URLS` names another address."""
    if not is_directory(urls[0]) or is_dev_worker():  # `timeball dev` has set the variable
        return False
    named = os.environ.get(URLS_VARIABLE, "").strip() or _setting_of_django() or ""
    try:
        return bool(named) and parse_urls(named) != list(urls)
    except TypeError, ValueError:
        return True


def _parse_setting(urls: Address, source: str) -> list[str]:
    try:
        return parse_urls(urls)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{source}: {error}") from None


def resolve_failover_wait(
    given: Duration | None, *, use_environment: bool = True, name: str = "failover_wait_ms"
) -> int:
    """Return the failover wait that is given or in the environment, or 0. Raises ValueError."""
    if given is None:
        name = FAILOVER_WAIT_VARIABLE
        text = os.environ.get(name, "").strip() if use_environment else ""
        if not re.fullmatch("[0-9]*", text):
            raise ValueError(f"{name}: expected milliseconds, such as 3000; got {text!r}")
        given = int(text or 0)
    wait_ms = duration_ms(given, name)
    if wait_ms and wait_ms < MIN_FAILOVER_WAIT_MS:
        raise ValueError(
            f"{name}: {wait_ms} ms is too short for a failover; use at least "
            f"{MIN_FAILOVER_WAIT_MS} ms, such as 3000, or 0 for no limit"
        )
    return wait_ms


def completed(given: ConnectionSettings, chosen: ConnectionSettings) -> ConnectionSettings:
    """Return `chosen`, with the key that was `given` without URLs, if any. Raises ValueError."""
    if given.urls:
        return chosen
    # Any local user could be listening on the default ports, and would get the key.
    if chosen.is_default:
        raise ValueError(_KEY_WITHOUT_URLS)
    if given.api_key is None:
        return chosen
    return resolve(chosen.urls, given.api_key, None, chosen.trust.ca_file or given.trust.ca_file)


def split_variable(value: str) -> list[str]:
    """Split the value of `TIMEBALL_URLS` at spaces, unless it is a path, which may have some."""
    return [value] if is_directory(value.lstrip()) else value.split()


def parse_urls(urls: Address) -> list[str]:
    """Parse nodes' base URLs (a sequence, or one string with commas), or a directory's address.

    Raises ValueError, or TypeError.
    """
    if isinstance(urls, os.PathLike):
        return [parse_directory(SCHEME + os.fspath(urls))]
    given = urls.split(",") if isinstance(urls, str) else urls
    if isinstance(given, Iterable):
        given = list(given)
    if not isinstance(given, list) or not all(isinstance(text, str) for text in given):
        raise TypeError("an address is a string, a list of strings, or the Path of a directory")
    if any(is_directory(text.lstrip()) for text in given):
        # A path may contain commas, at which it has just been split.
        address = ",".join(given).strip().strip(",")
        if re.search(r"[,\s](dir:|https?://)", address):
            raise ValueError("a directory is a whole cluster: give no other address beside it")
        return [parse_directory(address)]
    # This comes before any error that quotes a URL. A password may have any character, such as a
    # slash, or a comma at which it has just been split.
    if any("@" in text for text in given):
        raise ValueError(
            "a node URL must not contain a user name or password; it is http://HOST:PORT, "
            'https://HOST:PORT or dir:PATH. Write an "@" in its path as %40'
        )
    bases = [text.strip().rstrip("/") for text in given if text.strip()]
    if not 1 <= len(bases) <= MAX_URLS:
        raise ValueError(f"expected 1 to {MAX_URLS} node URLs, got {len(bases)}")
    for base in bases:
        _check_url(base)
    return bases


def _check_url(base: str) -> None:
    shown = _masked(base)
    try:
        url = split_url(base)
        host = (url.raw_host or "").encode("idna")
    except ValueError:
        raise ValueError(f"the URL {shown!r} has an invalid host or port") from None
    if not host or url.scheme not in ("http", "https"):
        raise ValueError(
            f"not an http or https URL: {shown!r}; start it with http:// or https://, or with dir: "
            "for a directory"
        )
    if url.query_string or url.fragment:
        raise ValueError(f"a node URL must not have a query or a fragment: {shown!r}")


def _masked(text: str) -> str:
    """Hide a key that was given in place of a path or URL, or in a URL's query or options."""
    if _MAY_BE_A_KEY.fullmatch(text.strip()):
        return "<hidden: it looks like an API key>"
    return re.sub(r"(?s)([?#;=]).+", r"\1…", text)


def _find_key(key: str | None, file: FilePath | None, environ: Mapping[str, str]) -> Secret | None:
    key_source = "the API key"
    file_source = "the API key file"
    # Either argument hides both variables, so that it cannot clash with the other form's variable.
    if key is None and file is None:
        key_source = API_KEY_VARIABLE
        file_source = API_KEY_FILE_VARIABLE
        key = environ.get(key_source)
        file = environ.get(file_source)
    if key and file:
        raise ValueError(f"both {key_source} and {file_source} are set; use only one")
    if file:
        return _read_key(file, file_source)
    if key is not None and not isinstance(key, str):
        raise TypeError(f"api_key must be a string, got {type(key).__name__}")
    if not key:
        return None
    # A path would pass `_KEY`, and then be sent as the key.
    if os.path.isfile(key):
        raise ValueError(
            f"{key_source} is the name of a file; pass a key file as api_key_file, "
            f"--api-key-file or {API_KEY_FILE_VARIABLE}"
        )
    return _checked_key(key, key_source)


def _read_key(file: FilePath, source: str) -> Secret:
    source = f"{source} {_masked(os.fspath(file))!r}"
    try:
        with open(os.path.expanduser(file), "rb") as opened:
            text = decode_text(opened.read(MAX_KEY_FILE_BYTES))
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        # The cause is dropped, because its text has the path, which may be a misplaced key.
        raise ValueError(f"cannot read {source}: {why}") from None
    lines = [line for line in map(str.strip, text.split("\n")) if line and line[0] != "#"]
    if len(lines) != 1:
        raise ValueError(f"{source} must contain one line with the key, but has {len(lines)}")
    return _checked_key(lines[0], source)


def _checked_key(text: str, source: str) -> Secret:
    key = Secret(text.removeprefix("\ufeff").strip())  # as `$(cat FILE)` leaves them
    if not _KEY.fullmatch(key):
        raise ValueError(
            f"{source} is malformed: give only the key, without quotes, spaces or a label"
        )
    return key


def _trust_store(ca_file: FilePath | None, environ: Mapping[str, str]) -> TrustStore:
    source = "the CA file"
    if ca_file is None:
        source = CA_FILE_VARIABLE
        ca_file = environ.get(CA_FILE_VARIABLE)
    if not ca_file:
        return TrustStore()
    try:
        # The path is absolute because `as_environment` passes it on to other processes.
        return TrustStore(Path(os.path.expanduser(ca_file)).absolute())
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise ValueError(f"cannot load {source} {_masked(os.fspath(ca_file))!r}: {why}") from None


def _warn_if_unencrypted(bases: Sequence[str]) -> None:
    urls = {base: split_url(base) for base in bases if not is_directory(base)}
    exposed = [
        base for base, url in urls.items() if url.scheme == "http" and not _is_loopback(url.host)
    ]
    if exposed:
        warnings.warn(
            f"the API key will be sent unencrypted to {', '.join(exposed)}, where anyone on the "
            "network path can read it; enable TLS and use https://",
            InsecureKeyWarning,
            stacklevel=caller_level(),
        )


def is_local(urls: Sequence[str]) -> bool:
    """Return whether all nodes are on this machine."""
    return all(_is_loopback(split_url(base).host) for base in urls)


def _is_loopback(host: str | None) -> bool:
    try:
        return ipaddress.ip_address(host or "").is_loopback
    except ValueError:
        return host in ("localhost", "localhost.")
