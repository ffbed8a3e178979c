"""The API keys of every secured test cluster, and clients and workers that use them.

Give each program the key with the least roles that docs/guides/security.md allows it:

    async with APP.client(cluster.urls) as client, real_worker(client, tasks=[charge]):
        await charge.submit(client, 7)
"""

import os
import re
from typing import NamedTuple

import aiohttp

from support.certificates import shared_ca_file, trusting_context
from timeball.client import Client, SyncClient, Worker


class Key(NamedTuple):
    """An API key. Whatever it opens also trusts the CA of the test clusters."""

    name: str
    roles: tuple[str, ...]

    @property
    def secret(self):
        return f"tb_only_for_tests_on_loopback_{self.name}"

    @property
    def headers(self):
        return {"Authorization": f"Bearer {self.secret}"}

    @property
    def header_line(self):
        """The header as a part of a request that is written by hand."""
        return f"Authorization: Bearer {self.secret}\r\n"

    @property
    def options(self):
        """The arguments that `Client`, `Worker` and `configure` need besides the URLs."""
        return {"api_key": self.secret, "ca_file": shared_ca_file()}

    def client(self, urls, **options):
        return Client(urls, **self.options | options)

    def sync_client(self, urls, **options):
        return SyncClient(urls, **self.options | options)

    def session(self, *, connections=100, headers=(), **options):
        connector = aiohttp.TCPConnector(limit=connections, ssl=trusting_context())
        headers = self.headers | dict(headers)
        return aiohttp.ClientSession(connector=connector, headers=headers, **options)

    def variables(self, urls):
        """Return the environment variables that connect a program to these nodes."""
        return {
            "TIMEBALL_URLS": urls if isinstance(urls, str) else ",".join(urls),
            "TIMEBALL_API_KEY": self.secret,
            "TIMEBALL_CA_FILE": str(shared_ca_file()),
        }

    def environment(self, urls):
        """Return this process's environment with `variables`."""
        return os.environ | self.variables(urls)

    def export(self, monkeypatch, urls):
        """Set `variables` in this process, and so in those that it starts."""
        for name, value in self.variables(urls).items():
            monkeypatch.setenv(name, value)


APP = Key("app", ("submit",))
WORKER = Key("worker", ("work", "submit"))
READER = Key("reader", ("read",))
ON_CALL = Key("on-call", ("operate",))
ADMIN = Key("admin", ("admin",))
DEVELOPER = Key("developer", ("submit", "read"))
"""For a test that submits jobs, and then lists them or looks at queues and workers."""
TESTER = Key("tester", ("submit", "work", "read"))
"""For a test that also claims and reports by hand. A real worker never gets it."""

CONFIGURED_KEYS = (ADMIN, READER)
"""These are in the configuration file, so they also work without a quorum."""
STORED_KEYS = (APP, WORKER, ON_CALL, DEVELOPER, TESTER)

_COMMANDS = {
    r"worker\b(?!s)|notify worker|store clean": WORKER,
    r"job erase|schedule import": ADMIN,
    r".* --show-sensitive": ON_CALL,
    r"deploy apply|dead purge|queue (set|clear-limits)|apikey|notify (put|delete|test)": ADMIN,
    r"cluster (add|backup|compact|confirm-backup|move|remove|repair-time|snapshot|transfer)": ADMIN,
    r"cluster (pause|resume)": ADMIN,
    r"limits (clear|delete|pause|resume|set)|versions (drain|move|resume)": ADMIN,
    r"workers (quiet|resume|terminate)|store reset": ADMIN,
    r"dead replay|bulk stop|job (move|retry|run-now)|job cancel (--(?!name)|$)": ON_CALL,
    r"queue (drain|empty|pause|resume)|execution end-sleep|parked (go-on|retry)": ON_CALL,
    r"schedule apply .*--prune": DEVELOPER,
    r"job (?!list)|task |workflow (?!list)|schedule (apply|preview)|limits hold": APP,
    r"execution (ask|continue|get|logs|pause|resume|send|stream)|store get": APP,
    r"": READER,
}
"""The first pattern that matches the start of a command has its key."""


def key_for(command):
    """Return the key that the manual requires for a `timeball` command, as text or as words."""
    text = command if isinstance(command, str) else " ".join(map(str, command))
    return next(key for pattern, key in _COMMANDS.items() if re.match(pattern, text))


def real_worker(client, *arguments, **options):
    """Return a `Worker` of a client's cluster. It has a worker's key, not the client's."""
    urls = client.connection_settings.urls
    return Worker(None, *arguments, urls=urls, **WORKER.options, **options)
