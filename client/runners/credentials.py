"""Finds the secrets in a runner's own settings, which its server or its command may repeat.

Only the worker knows them, so it masks them before it logs or reports anything. An error of a
webhook is masked broadly. Results and logs must stay usable, so they lose only credentials.
"""

import html
import re
from collections.abc import Iterable, Iterator, Mapping
from urllib.parse import unquote

from yarl import URL

from timeball.client.definitions.sensitive import Masker

_CREDENTIAL_NAME = re.compile(
    r"(authorization|token|secret|password|signature|sig|(api|access|secret|private)[-_]?key)$",
    re.IGNORECASE,
)
_MIN_CREDENTIAL_CHARS = 8
"""A shorter value is a switch, as in `REQUIRE_TOKEN=true`."""
_SCHEME = re.compile(r"^\w+ (?=\S+$)")
"""The start of `Bearer TOKEN`."""
_URL = re.compile(
    r"""\b (?P<scheme> \w+ ) ://
    (?=  # a list of URLs may have no spaces, so a match must not use up the next one
    (?: [^\s'"/?:]* : (?P<password> [^\s'"/?]* ) @ )?
    [^\s'"/?]* (?P<path> [^\s'"?#]* ) \?? (?P<query> [^\s'"#]* ) )""",
    re.VERBOSE,
)
"""The library's parser refuses the URLs of many databases, such as one with several hosts."""
_PATH_TOKEN = re.compile(r"(?=.*[A-Z0-9])[\w:-]{20,}")
"""The secret part of an incoming webhook's path, such as Slack's. Lower-case words are a name."""
_PLAIN_WORD = re.compile(r"[a-z]{,15}")


def webhook_error_masker(url: URL, headers: Mapping[str, str]) -> Masker:
    """Mask the path, the query and the headers' values, whole and in parts. Any may be a secret."""
    secrets = [url.raw_path, url.path, url.raw_query_string]
    # A word such as `invoices` is masked only in its path, because errors use it too.
    secrets += [part for part in url.parts if not _PLAIN_WORD.fullmatch(part)]
    secrets += [value or name for name, value in url.query.items()]
    # A server may repeat a value as it was sent, which is not always how Python would encode it.
    secrets += [pair.partition("=")[2] for pair in url.raw_query_string.split("&")]
    for name, value in headers.items():
        secrets.append(_SCHEME.sub("", value))
        if name.lower() == "cookie":
            secrets += [cookie.partition("=")[2] for cookie in value.split(";")]
    return _masker(secrets)


def webhook_result_masker(url: URL, headers: Mapping[str, str]) -> Masker:
    """Mask the credentials among the parameters of the query and the headers."""
    return _masker(_credentials([*url.query.items(), *headers.items()]))


def command_masker(command: str, variables: Mapping[str, str]) -> Masker:
    """Mask the credentials among the variables, and in the URLs that they or the command have."""
    pairs = list(variables.items())
    for url in _URL.finditer(" ".join([command, *variables.values()])):
        found = [("password", url["password"] or "")]
        for parameter in url["query"].split("&"):
            name, _, value = parameter.partition("=")
            found.append((name, value))
        if url["scheme"] in ("http", "https"):
            found += [("token", x) for x in url["path"].split("/") if _PATH_TOKEN.fullmatch(x)]
        pairs += found + [(name, unquote(value)) for name, value in found]
    return _masker(_credentials(pairs))


def _credentials(pairs: Iterable[tuple[str, str]]) -> Iterator[str]:
    for name, value in pairs:
        if _CREDENTIAL_NAME.search(name):
            secret = _SCHEME.sub("", value)
            if len(secret) >= _MIN_CREDENTIAL_CHARS:
                yield secret


def _masker(secrets: Iterable[str]) -> Masker:
    # An error page escapes HTML, and PHP's JSON escapes slashes. `Masker` knows the other forms.
    forms = [(one, html.escape(one), one.replace("/", r"\/")) for one in secrets]
    return Masker(["secrets"], {"secrets": forms})
