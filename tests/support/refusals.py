"""Makes a connection to a closed port on loopback fail at once, as it does on Unix.

Windows tries again for two seconds of real time. Virtual time would run past every timeout
meanwhile, and a test with hundreds of attempts would take minutes.
"""

import errno
import functools
import socket
from asyncio.proactor_events import BaseProactorEventLoop
from asyncio.selector_events import BaseSelectorEventLoop


@functools.cache
def are_slow():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        closed = listener.getsockname()
    try:
        socket.create_connection(closed, timeout=0.3).close()
    except OSError as error:
        return isinstance(error, TimeoutError)
    return False


def make_instant(monkeypatch):
    real_connect = socket.socket.connect

    def connect(sock, address):
        _refuse_if_closed(sock, address)
        real_connect(sock, address)

    def checking(real_sock_connect):
        async def sock_connect(loop, sock, address):
            _refuse_if_closed(sock, address)
            return await real_sock_connect(loop, sock, address)

        return sock_connect

    monkeypatch.setattr(socket.socket, "connect", connect)
    for loop in (BaseSelectorEventLoop, BaseProactorEventLoop):
        monkeypatch.setattr(loop, "sock_connect", checking(loop.sock_connect))


def _refuse_if_closed(sock, address):
    import psutil  # only Windows has to have it

    if sock.type != socket.SOCK_STREAM or address[0] not in ("127.0.0.1", "::1"):
        return
    connections = psutil.net_connections("tcp")
    if not any(x.status == psutil.CONN_LISTEN and x.laddr.port == address[1] for x in connections):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
