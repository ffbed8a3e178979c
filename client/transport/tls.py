"""Verifies the certificates of nodes, and explains a failed verification."""

import contextlib
import re
import ssl
from pathlib import Path

from timeball.client.messages.validation import decode_text

MAX_CA_BYTES = 4 * 1024 * 1024
_CERTIFICATE = re.compile(
    r"-----BEGIN (?:X509 )?CERTIFICATE-----[^-]*-----END (?:X509 )?CERTIFICATE-----"
)

_NOT_YET_VALID = 9
_EXPIRED = 10
_WRONG_NAME = 62
_WRONG_ADDRESS = 64
_UNKNOWN_ISSUER = frozenset({2, 7, 18, 19, 20, 21})
"""OpenSSL's `X509_V_ERR_` codes. 7, a bad signature, is another CA with the same name."""


class TrustStore:
    """The CAs that a client trusts: only those in `ca_file`, or else the system's.

    Raises OSError or ValueError if `ca_file` cannot be loaded.
    """

    def __init__(self, ca_file: Path | None = None) -> None:
        self.ca_file = ca_file
        self._stamp = _stamp(ca_file) if ca_file else None
        self._context = _load(ca_file) if ca_file else None

    def __reduce__(self) -> tuple[type[TrustStore], tuple[Path | None]]:
        return TrustStore, (self.ca_file,)  # a context cannot be pickled

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection. A changed `ca_file` is loaded again."""
        if self.ca_file is not None:
            # A file that is missing or half written leaves the previous CAs in use.
            with contextlib.suppress(OSError, ValueError):
                if (stamp := _stamp(self.ca_file)) != self._stamp:
                    self._context = _load(self.ca_file)
                    self._stamp = stamp
        if self._context is None:
            # The system's CAs are slow to load, so a client without https never loads them.
            self._context = _new_context(None)
        return self._context

    def explain(self, error: ssl.SSLCertVerificationError) -> str:
        """Return why a node's certificate was rejected, and the remedy."""
        if error.verify_code in (_NOT_YET_VALID, _EXPIRED):
            remedy = "renew the node's or the CA's certificate, or correct this machine's clock"
        elif error.verify_code in (_WRONG_NAME, _WRONG_ADDRESS):
            remedy = "use a host name that the certificate lists, or reissue it for this one"
        elif error.verify_code not in _UNKNOWN_ISSUER:
            remedy = "reissue the certificate"
        elif self.ca_file is not None:
            remedy = f"it is not signed by a CA in {self.ca_file}; use this cluster's ca.pem"
        else:
            remedy = (
                "for a private CA, give the cluster's ca.pem as ca_file, --ca-file or "
                "TIMEBALL_CA_FILE (or add it to SSL_CERT_FILE)"
            )
        return f"its certificate is not trusted ({error.verify_message.rstrip('.')}); {remedy}"


def _stamp(path: Path) -> tuple[int, int, int] | None:
    """Identify a version of a file. A pipe can be read only once, so it has a single version."""
    status = path.stat()
    return (status.st_ino, status.st_mtime_ns, status.st_size) if path.is_file() else None


def _load(path: Path) -> ssl.SSLContext:
    with path.open("rb") as file:
        data = file.read(MAX_CA_BYTES)
    text = decode_text(data, "replace")  # only comments can be in another encoding
    # `ssl` accepts only ASCII text, so the comments and marks that editors add are left out.
    certificates = _CERTIFICATE.findall(text)
    if not certificates:
        raise ValueError("it contains no PEM certificate; use the cluster's ca.pem")
    lines = (line.strip() for one in certificates for line in one.splitlines())
    try:
        return _new_context("\n".join(filter(None, lines)))
    except ssl.SSLError, TypeError:  # TypeError: not ASCII
        raise ValueError("a certificate in it is damaged; copy the file again") from None


def verifying_context(
    ca_file: str | Path | None = None, certificates: str | None = None
) -> ssl.SSLContext:
    """Return a client's context that accepts what a node accepts.

    Python's default rejects a CA without a key usage, which `openssl req -x509` makes.
    """
    context = ssl.create_default_context(cafile=ca_file, cadata=certificates)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _new_context(certificates: str | None) -> ssl.SSLContext:
    context = verifying_context(certificates=certificates)
    context.set_alpn_protocols(["http/1.1"])
    return context
