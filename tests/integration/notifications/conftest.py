"""A real SMTP server and a real webhook on the loopback interface."""

import asyncio
import email
import email.policy
import ssl
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiosmtpd.smtp import SMTP, AuthResult

from support.certificates import authority_of, hosts, sign, tls_settings
from timeball.cluster.tls import pem

PASSWORD = "open-sesame"


class Mailbox:
    """The handler of the SMTP server. It refuses the recipients in `refusals`."""

    def __init__(self):
        self.messages, self.recipients, self.refusals = [], [], {}
        self.client_names = []

    async def handle_RCPT(self, _server, session, envelope, address, _options):
        if "." not in session.host_name:  # as Postfix's reject_non_fqdn_helo_hostname
            return "504 Helo command rejected: need fully-qualified hostname"
        self.client_names.append(session.host_name)
        if address not in self.refusals:
            envelope.rcpt_tos.append(address)
        return self.refusals.get(address, "250 OK")

    async def handle_DATA(self, _server, _session, envelope):
        self.messages.append(
            email.message_from_bytes(envelope.content, policy=email.policy.default)
        )
        self.recipients.append(envelope.rcpt_tos)
        return "250 OK"


def _check_login(_server, _session, _envelope, _mechanism, login):
    if login.password == PASSWORD.encode():
        return AuthResult(success=True)
    return AuthResult(success=False, handled=False, message=f"535 not {login.password.decode()}")


@pytest.fixture
async def smtp(tmp_path):
    """A mailbox. `environ(kind)` has a worker's settings for "starttls", "tls" or "plain"."""
    settings = tls_settings(tmp_path / "smtp")
    certificate, key = sign(authority_of(settings), hosts("localhost"))
    chain = tmp_path / "smtp.pem"
    chain.write_bytes(pem.certificates_pem([certificate]) + pem.key_pem(key))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(chain)
    mailbox, listen = Mailbox(), asyncio.get_running_loop().create_server

    def protocol(**options):
        return lambda: SMTP(mailbox, hostname="mail.test", authenticator=_check_login, **options)

    upgrades = protocol(tls_context=context, require_starttls=True, auth_required=True)
    servers = {
        "starttls": await listen(upgrades, "127.0.0.1", 0),
        "tls": await listen(protocol(auth_require_tls=False), "127.0.0.1", 0, ssl=context),
        "plain": await listen(protocol(auth_require_tls=False), "127.0.0.1", 0),
    }

    def environ(kind):
        port = servers[kind].sockets[0].getsockname()[1]
        return {
            "TIMEBALL_SMTP_URL": f"smtp{'s' * (kind == 'tls')}://localhost:{port}",
            "TIMEBALL_SMTP_USER": "timeball@example.com",
            "TIMEBALL_SMTP_PASSWORD": PASSWORD,
            "TIMEBALL_SMTP_CA_FILE": str(settings.path.with_name("ca.pem")),
        }

    mailbox.environ = environ
    yield mailbox
    for server in servers.values():
        server.close()


@pytest.fixture
async def webhook():
    """Records the `texts` that are posted to its `url`. It first gives the `responses`.

    It has the strictest rules of all services: Discord's length, and Google Chat's fields.
    """
    hook = SimpleNamespace(texts=[], responses=[])

    async def receive(request):
        body = await request.json()
        if hook.responses:
            return hook.responses.pop(0)
        if body.keys() != {"text"} or len(body["text"].encode("utf-16-le")) > 2 * 2_000:
            return web.Response(status=400, text="too_long" if len(body) == 1 else "unknown_field")
        hook.texts.append(body["text"])
        return web.Response(text="ok")

    app = web.Application()
    app.router.add_post("/services/secret-token", receive)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    hook.url = f"http://127.0.0.1:{runner.addresses[0][1]}/services/secret-token"
    yield hook
    await runner.cleanup()
