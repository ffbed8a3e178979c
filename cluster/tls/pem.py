"""Reads and writes PEM files, with errors that name the file and the remedy."""

import os
import stat
import tempfile
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes

from timeball._system import users
from timeball._system.files import replace, sync

PUBLIC_MODE = 0o644
PRIVATE_MODE = 0o600
_MALFORMED = (
    ValueError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


class CertificateError(Exception):
    """A certificate or key cannot be used. The message names the file and the remedy."""


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file, at least one. Raises CertificateError."""
    text = _read(path)
    # The parser ignores an unfinished last block, so a half-written bundle would lose a CA.
    if text.count(b"-----BEGIN") != text.count(b"-----END"):
        raise CertificateError(f"{path} is truncated: a PEM block has no END line")
    try:
        certificates = x509.load_pem_x509_certificates(text)
        for certificate in certificates:
            # `cryptography` parses these lazily. Reading them now raises their errors here.
            certificate.extensions, certificate.public_key()
    except _MALFORMED as error:
        raise CertificateError(
            f"{path} contains no valid certificate; expected PEM text that starts with "
            "-----BEGIN CERTIFICATE-----"
        ) from error
    return certificates


def read_key(path: Path) -> PrivateKeyTypes:
    """Return the private key in a PEM file. Raises CertificateError."""
    try:
        return serialization.load_pem_private_key(_read(path), password=None)
    # `cryptography` raises this if a key needs a password.
    except TypeError as error:
        raise CertificateError(
            f"{path} is protected by a password; decrypt it with `openssl pkey`"
        ) from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise CertificateError(
            f"{path} contains no valid private key; expected PEM text that starts with "
            "-----BEGIN PRIVATE KEY-----"
        ) from error


def _read(path: Path) -> bytes:
    try:
        text = path.read_bytes()
    except OSError as error:
        raise CertificateError(f"{path} cannot be read: {error.strerror}") from error
    if text.startswith((b"\xff\xfe", b"\xfe\xff")):
        raise CertificateError(f"{path} is UTF-16 text; save it as ASCII or UTF-8")
    return text


def certificates_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    """Encode certificates as one PEM file."""
    return b"".join(one.public_bytes(serialization.Encoding.PEM) for one in certificates)


def key_pem(key: PrivateKeyTypes) -> bytes:
    """Encode a private key as unencrypted PKCS #8."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def replace_files(files: Iterable[tuple[Path, bytes, int]]) -> None:
    """Write (path, content, mode) triples. Nothing is replaced until all have been written.

    Each file is replaced atomically. An existing file keeps its owner and mode, so that a node
    can still read a certificate that root has renewed. Raises OSError.
    """
    staged: list[tuple[Path, Path]] = []
    try:
        for link, content, mode in files:
            # A rename onto a symbolic link would replace the link, and leave its target as it was.
            path = link.resolve()
            path.parent.mkdir(parents=True, exist_ok=True)
            # The file starts with mode 0600, so a key is never exposed. It is in the target's
            # directory, because a rename is atomic only within one file system.
            descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
            staged.append((Path(temporary), path))
            with os.fdopen(descriptor, "wb") as file:
                old = path.stat() if path.exists() else None
                # Only root may give a file to another user.
                if old is not None and users.user_id() == 0:
                    users.give(descriptor, old)
                users.set_mode(descriptor, mode if old is None else stat.S_IMODE(old.st_mode))
                file.write(content)
                file.flush()
                sync(descriptor)
        for source, path in staged:
            replace(source, path)
    finally:
        for source, _ in staged:
            source.unlink(missing_ok=True)
