"""What the commands of this package share: options, error handling, and the protection of keys."""

import contextlib
import ipaddress
import os
import re
from collections.abc import Iterator
from pathlib import Path

import click

from timeball._system import users
from timeball.cluster.config import ConfigError, Settings
from timeball.cluster.server.command_errors import CommandFailed, warn
from timeball.cluster.server.exit_codes import EXIT_CONFIG
from timeball.cluster.tls.pem import CertificateError

# A name has at most 253 characters. Its last label is no number, so a mistyped IP address does not
# pass. Certificates hold only ASCII names.
_DNS_NAME = re.compile(r"(?!.{254})([\w-]{1,63}\.)*(?!\d+\.?\Z)[\w-]{1,63}\.?", re.ASCII)
_HEADING = b"# Timeball's private keys and data"


@contextlib.contextmanager
def reporting_file_errors() -> Iterator[None]:
    """End the command with one line if the configuration or a certificate cannot be used."""
    try:
        yield
    except (ConfigError, CertificateError) as error:
        raise CommandFailed(str(error), EXIT_CONFIG) from error
    except OSError as error:
        # The loaders report a failed read as one of the errors above, so this is taken for a write.
        raise CommandFailed(
            f"cannot write {error.filename or 'a file'}: {error.strerror}", EXIT_CONFIG
        ) from error


def parse_host(text: str) -> str:
    """Return a DNS name or an IP address without brackets. Raises click.BadParameter."""
    host = text.strip()
    try:
        address = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        if _DNS_NAME.fullmatch(host):
            return host
        raise click.BadParameter(
            f"{text!r} is not a DNS name or an IP address; give the host alone, in ASCII, "
            "without a scheme, port or wildcard"
        ) from None
    # The host goes into certificates, and is what other nodes and clients dial.
    if address.is_unspecified:
        raise click.BadParameter(f"{text!r} means all interfaces; give an address to connect to")
    return str(address)


extra_hosts = click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    callback=lambda _context, _option, values: [parse_host(value) for value in values],
    help="Another DNS name or IP address for the certificates, such as a load balancer's. "
    "Repeatable.",
)


def warn_if_exposed(key_file: Path) -> None:
    """Warn if other users can read a key that was just written."""
    # The mode does not settle it: Windows ignores it, and a replaced file keeps its old one.
    if warning := users.exposure_warning(key_file):
        warn(warning)


def ignore_secrets(settings: Settings) -> None:
    """List the private keys and the data in the configuration's `.gitignore`. Raises OSError."""
    path = settings.path.with_name(".gitignore")
    present = path.read_bytes() if path.exists() else b""
    patterns = ["*.key", "*.key.old", "*.join", *_data_patterns(settings)]
    missing = [each for each in map(os.fsencode, patterns) if each not in present.splitlines()]
    if missing:
        with path.open("ab") as file:
            if present:  # the user's own last line may lack its end
                file.write(b"\n")
            file.writelines(line + b"\n" for line in (_HEADING, *missing))


def _data_patterns(settings: Settings) -> list[str]:
    template = Path(os.path.normpath(settings.process.data_dir))
    if template.is_absolute() or template.parts[:1] in ((), ("..",)):
        return []
    # A wildcard also covers nodes that are added later, but at the top it would cover everything.
    names = [node.name for node in settings.nodes] if template.parts[0] == "{node}" else ["*"]
    return [f"/{template.as_posix().replace('{node}', name)}/" for name in names]
