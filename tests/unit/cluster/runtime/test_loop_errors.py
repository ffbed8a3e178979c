"""Which errors of the event loop a node logs."""

import asyncio
import socket
import ssl
from contextlib import suppress

import uvloop

from timeball.cluster.cli.server import log_loop_error
from timeball.cluster.dev.local_cluster import LocalCluster


async def cancel_a_connection_at_each_step(files):
    loop = asyncio.get_running_loop()
    serving = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    serving.load_cert_chain(files.cert_file, files.key_file)
    tls = {"ssl": ssl.create_default_context(cafile=files.ca_file), "server_hostname": "127.0.0.1"}
    for steps in range(1, 6):
        ours, theirs = socket.socketpair()
        theirs.setblocking(False)
        with ours, serving.wrap_socket(theirs, True, do_handshake_on_connect=False) as server:
            connecting = loop.create_task(
                loop.create_connection(asyncio.Protocol, sock=ours, **tls)
            )
            for _ in range(steps):
                await asyncio.sleep(0)
                with suppress(ssl.SSLWantReadError):
                    server.do_handshake()
            connecting.cancel()
            with suppress(asyncio.CancelledError):
                transport, _ = await connecting
                transport.abort()
            await asyncio.sleep(0)


def test_connection_cancelled_in_its_handshake_is_not_logged_but_other_errors_are(tmp_path, caplog):
    files = LocalCluster.in_directory(tmp_path, names=["a"], tls={}).settings.tls_files("a")
    loop = uvloop.new_event_loop()
    try:
        loop.set_exception_handler(log_loop_error)
        loop.call_soon(int, "not a number")
        loop.run_until_complete(cancel_a_connection_at_each_step(files))
    finally:
        loop.close()
    assert [record.exc_info[0] for record in caplog.records] == [ValueError]
