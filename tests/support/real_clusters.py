"""The cluster of real processes that tests use. It is secured unless a test says otherwise."""

import asyncio
import contextlib
import re

import aiohttp

from support.api_keys import ADMIN, CONFIGURED_KEYS, STORED_KEYS
from support.certificates import install_shared_certificates
from timeball.client.messages.key_secrets import key_digest
from timeball.cluster.dev.local_cluster import ADMIN_KEY_FILE, BOOT_S, POLL_S, LocalCluster
from timeball.cluster.dev.timeouts import waiting_for


class RealCluster(LocalCluster):
    """Nodes with TLS and API keys as `timeball init` sets them up, and the keys of `api_keys`."""

    _keys_to_store = ()

    @classmethod
    def in_directory(cls, directory, *, secure=True, **options):
        """Only a test of the open set-up, or of plain TCP, passes `secure=False`."""
        cluster = super().in_directory(directory, **options)
        if not secure:
            return cluster
        config = cluster.config
        text = re.sub(r"(?m)^secret = .*\n", "", config.read_text()) + "\n[tls]\n"
        for key in CONFIGURED_KEYS:
            (role,), digest = key.roles, key_digest(key.secret).hex()
            text += f'\n[[auth.keys]]\nname = "{key.name}"\nrole = "{role}"\nsha256 = "{digest}"\n'
        config.write_text(text)
        config.with_name(ADMIN_KEY_FILE).write_text(ADMIN.secret)
        cluster = cls(config)
        install_shared_certificates(cluster.settings)
        cluster._keys_to_store = STORED_KEYS
        return cluster

    async def start(self, on_delay=None):
        await super().start(on_delay)
        try:
            async with ADMIN.session() as session, waiting_for("the API keys", BOOT_S):
                await asyncio.gather(*(self._store(session, key) for key in self._keys_to_store))
        except BaseException:
            await self.close()
            raise
        self._keys_to_store = ()

    async def _store(self, session, key):
        body = {"name": key.name, "roles": key.roles, "sha256": key_digest(key.secret).hex()}
        while True:
            url = f"{self.url(await self.leader())}/v1/apikeys"
            with contextlib.suppress(aiohttp.ClientError):
                async with session.post(url, json=body) as response:
                    if response.status in (201, 409):  # a retry or a restored backup has it
                        return
                    assert response.status >= 500, await response.text()
            await asyncio.sleep(POLL_S)
