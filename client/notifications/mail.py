"""Delivers notifications through an SMTP server."""

import contextlib
import hashlib
import itertools
import logging
import re
import smtplib
import socket
from collections.abc import Mapping
from email.message import EmailMessage
from email.utils import formatdate, parseaddr
from urllib.parse import urlsplit

from timeball.client.handlers.context import NonRetryable, current_execution
from timeball.client.messages import MAIL_TASK, Notification
from timeball.client.notifications import formats
from timeball.client.transport.tls import verifying_context

log = logging.getLogger("timeball.worker")

SMTP_URL = "TIMEBALL_SMTP_URL"
SMTP_USER = "TIMEBALL_SMTP_USER"
SMTP_PASSWORD = "TIMEBALL_SMTP_PASSWORD"
SMTP_FROM = "TIMEBALL_SMTP_FROM"
SMTP_CA_FILE = "TIMEBALL_SMTP_CA_FILE"
TIMEOUT_S = 30.0
"""For connecting, and for each response before the mail is sent."""
TRANSACTION_TIMEOUT_S = 600.0
"""For each response to the mail. A server may deliver it first (RFC 5321, 4.5.3.2.6)."""
_DOMAIN = re.compile(r"([a-z0-9]+(-+[a-z0-9]+)*\.)+[a-z]+[a-z0-9]*(-+[a-z0-9]+)*", re.IGNORECASE)
_TOO_MANY_RECIPIENTS = 552
"""Temporary, despite its first digit (RFC 5321, 4.5.3.1.10)."""
_PORTS = {"smtp": 587, "smtps": 465, "smtp+insecure": 25}
_THIS_MACHINE = ("localhost", "127.0.0.1", "::1")


class MailNotSent(Exception):
    """The server could not be used or asked for a later attempt, so the job is retried."""


class MailRefused(NonRetryable):
    """The server refused the message or a recipient for good."""


class _AllAccepted(Exception):
    """Ends a delivery without a checkpoint, for which a full cluster would have no room."""


class Mailer:
    """Sends mail as the variables in `environ` say. Raises ValueError, which quotes no secret."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        try:
            url = urlsplit(environ[SMTP_URL].strip())
            self._host = url.hostname or ""
            port = url.port
        except ValueError:
            raise ValueError(f"{SMTP_URL} has an invalid host or port") from None
        if "@" in environ[SMTP_URL]:
            raise ValueError(f"{SMTP_URL} must have no login: set {SMTP_USER} and {SMTP_PASSWORD}")
        if url.scheme not in _PORTS or not self._host or url.path.strip("/") or url.query:
            raise ValueError(
                f"{SMTP_URL} must be smtp://HOST[:PORT] (STARTTLS), smtps://HOST[:PORT] (TLS) or"
                " smtp+insecure://HOST[:PORT]"
            )
        self._user = environ.get(SMTP_USER, "")
        self._password = environ.get(SMTP_PASSWORD, "")
        # smtplib encodes a login as ASCII, so any other would fail only when a mail is sent.
        if bool(self._user) != bool(self._password) or not (self._user + self._password).isascii():
            raise ValueError(f"set both {SMTP_USER} and {SMTP_PASSWORD}, in ASCII, or neither")
        if self._user and url.scheme == "smtp+insecure":
            raise ValueError(f"a login needs encryption: use smtp:// or smtps:// in {SMTP_URL}")
        # Mail to this machine crosses no network, so it needs no STARTTLS unless there is a login.
        is_local = url.scheme == "smtp" and self._host in _THIS_MACHINE and not self._user
        self._scheme = "smtp+insecure" if is_local else url.scheme
        self._port = port or _PORTS[self._scheme]
        self._hostname = socket.gethostname()
        default = self._user if "@" in self._user else f"timeball@{self._hostname}"
        self._sender = environ.get(SMTP_FROM, "").strip() or default
        if not self._sender.isprintable() or "@" not in parseaddr(self._sender)[1]:
            raise ValueError(f"{SMTP_FROM} must be an address such as timeball@example.com")
        try:
            self._trust = verifying_context(environ.get(SMTP_CA_FILE) or None)
        except OSError as error:
            raise ValueError(f"cannot load {SMTP_CA_FILE}: {error}") from None

    def send(self, notification: Notification, to: list[str], sender: str = "") -> None:
        """Mail a notification. It returns only if the server has accepted every recipient."""
        message = _message(notification, to, sender or self._sender)
        context = current_execution(required=False)
        if context is not None and 0 < context.delivery.timeout_ms <= TRANSACTION_TIMEOUT_S * 1_000:
            log.warning(
                "a slow mail server may get the mail of rule %r twice, because its timeout_ms "
                "of %d ends before the wait for its reply; put the rule again with the default",
                notification.rule,
                context.delivery.timeout_ms,
            )
        # Each round mails those whom the last one refused, until all or none of them are accepted.
        with contextlib.suppress(_AllAccepted):
            for number in itertools.count(1):
                if context is not None and context.delivery.task == MAIL_TASK:
                    # A retry replays this, so it skips the recipients who have the mail.
                    to = context.sync.checkpoint(f"refused {number}", self._send_some, message, to)
                else:
                    to = self._send_some(message, to)

    def _send_some(self, message: EmailMessage, to: list[str]) -> list[str]:
        """Send the mail once, and return the refused recipients. Raises if that is none or all."""
        try:
            # SMTP's own `with` may raise at QUIT, and the retry would repeat an accepted mail.
            with contextlib.closing(self._connect()) as server:
                assert server.sock is not None
                server.local_hostname = _client_name(self._hostname, server.sock.getsockname()[0])
                if self._scheme == "smtp":
                    server.starttls(context=self._trust)
                if self._user:
                    server.login(self._user, self._password)
                server.ehlo_or_helo_if_needed()
                server.sock.settimeout(TRANSACTION_TIMEOUT_S)
                refused = server.send_message(message, to_addrs=to)
                with contextlib.suppress(OSError):  # the mail is sent, whatever happens now
                    server.sock.settimeout(TIMEOUT_S)
                    server.quit()
        except smtplib.SMTPRecipientsRefused as error:
            replies = error.recipients
            reasons = "; ".join(f"{who}: {self._reply(*why)}" for who, why in replies.items())
            codes = [code for code, _ in replies.values()]
            is_final = all(code >= 500 and code != _TOO_MANY_RECIPIENTS for code in codes)
            kind = MailRefused if is_final else MailNotSent
            raise kind(f"the server refused {reasons}") from None
        except OSError as error:  # includes the errors of smtplib and ssl
            raise self._explain(error) from None
        if not refused:
            raise _AllAccepted
        return list(refused)

    def _connect(self) -> smtplib.SMTP:
        # Without a local name, smtplib would look one up in DNS, to which no timeout applies.
        address = (self._host, self._port, self._hostname)
        if self._scheme == "smtps":
            return smtplib.SMTP_SSL(*address, timeout=TIMEOUT_S, context=self._trust)
        return smtplib.SMTP(*address, timeout=TIMEOUT_S)

    def _explain(self, error: OSError) -> Exception:
        """What a change of the worker's settings can repair is retried."""
        place = f"{self._host}:{self._port}"
        if isinstance(error, smtplib.SMTPAuthenticationError):  # its reply may quote the login
            return MailNotSent(
                f"{place} refused the login ({error.smtp_code}): check {SMTP_USER} and"
                f" {SMTP_PASSWORD}"
            )
        if isinstance(error, smtplib.SMTPResponseException):
            is_final = isinstance(error, smtplib.SMTPDataError) and error.smtp_code >= 500
            reply = self._reply(error.smtp_code, error.smtp_error)
            if isinstance(error, smtplib.SMTPSenderRefused):
                reply += f" to the sender {error.sender}: check {SMTP_FROM}"
            kind = MailRefused if is_final else MailNotSent
            return kind(f"{place} responded with {reply}")
        return MailNotSent(f"cannot send through {place}: {type(error).__name__}: {error}")

    def _reply(self, code: int, text: bytes | str) -> str:
        reply = text.decode(errors="replace") if isinstance(text, bytes) else text
        return f"{code} {reply.replace(self._password, '***') if self._password else reply}"


def _client_name(hostname: str, address: str) -> str:
    """Return the name for EHLO: a full domain name, or an address literal (RFC 5321, 4.1.4)."""
    if _DOMAIN.fullmatch(hostname):
        return hostname
    return f"[IPv6:{address.partition('%')[0]}]" if ":" in address else f"[{address}]"


def _message(notification: Notification, to: list[str], sender: str) -> EmailMessage:
    """A repeated delivery has the same Message-ID, by which many mailboxes drop it."""
    digest = hashlib.sha256(f"{notification.cluster} {notification.id}".encode()).hexdigest()
    message = EmailMessage()
    message["Subject"] = formats.subject(notification)
    message["From"] = sender
    message["To"] = ", ".join(to)
    message["Date"] = formatdate(usegmt=True)
    message["Message-ID"] = f"<{digest[:32]}@timeball>"
    message["Auto-Submitted"] = "auto-generated"
    # Quoted-printable is ASCII with short lines, which every server accepts whatever a job has
    # written.
    message.set_content(formats.plain_text(notification), cte="quoted-printable")
    message.add_alternative(formats.html(notification), subtype="html", cte="quoted-printable")
    return message
