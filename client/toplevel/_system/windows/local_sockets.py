"""Imitates a Unix socket with a port on loopback.

The socket's file holds the port and a secret, which each connection sends first. So only those who
may read the file are served. The listener locks the file for as long as it has the port. Without
that lock the port may be another user's, and a client sends nothing.
"""

import sys

if sys.platform == "win32":
    import asyncio
    import errno
    import os
    import secrets
    import socket
    from collections.abc import Callable
    from pathlib import Path
    from typing import cast

    from timeball._system.windows import files

    _LOOPBACK = "127.0.0.1"
    _CONNECT_S = 0.25
    """Loopback connects at once, unless the backlog is full: Windows then retries for seconds."""
    _SECRET_WAIT_S = 10.0
    _SOCKET_OF_WSL = 1920  # ERROR_CANT_ACCESS_FILE
    _SOCKET_UNDER_WINE = 433  # ERROR_NO_SUCH_DEVICE

    class Listener(socket.socket):
        """A listening socket with the lock of its file."""

        secret = b""
        locked_file: int | None = None

        def close(self) -> None:
            if self.locked_file is not None:
                # The lock ends before the port, which another user could take as soon as it is
                # free.
                files.unlock(self.locked_file)
                os.close(self.locked_file)
                self.locked_file = None
            super().close()

    def listen(name: str) -> Listener:
        """Listen on a free port, and write its file."""
        listener = Listener()
        # Windows would otherwise let another socket bind this port, and receive the secret.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
        listener.bind((_LOOPBACK, 0))
        listener.listen()
        listener.secret = secrets.token_hex(16).encode()
        file = files.open_descriptor(name, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        os.write(file, b"%d %s" % (listener.getsockname()[1], listener.secret))
        # The lock comes last, because a client that sees it expects a complete file.
        files.lock(file, shared=False, wait=True)
        listener.locked_file = file
        return listener

    def connect(path: Path) -> socket.socket:
        """Raises the errors of a Unix socket."""
        with open(_open_socket_file(path), "rb") as file:
            _require_listener(file.fileno())
            port, secret = file.read().split()
            sock = socket.socket()
            try:
                sock.settimeout(_CONNECT_S)
                has_failed = sock.connect_ex((_LOOPBACK, int(port)))
                # The node may have ended since the first check, and another user have its port.
                _require_listener(file.fileno())
                # The lock shows a living node. Callers take this error for a busy one, and so
                # launch no other.
                if has_failed:
                    raise BlockingIOError(errno.EAGAIN, "its backlog is full")
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.sendall(secret)
                sock.setblocking(False)
            except ConnectionError as error:
                sock.close()
                raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused") from error
            except BaseException:
                sock.close()
                raise
        return sock

    def _open_socket_file(path: Path) -> int:
        """A node on Linux may have left a real socket in its place."""
        try:
            return files.open_descriptor(path, os.O_RDONLY)
        except OSError as error:
            if error.winerror == _SOCKET_OF_WSL:
                raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused") from error
            if error.winerror == _SOCKET_UNDER_WINE:  # Wine cannot remove it either
                reason = (
                    "it belongs to a node on Linux; run this there, or if that node has ended, "
                    "delete its sockets there"
                )
                raise OSError(errno.ENOTSUP, reason, str(path)) from error
            raise

    def _require_listener(file: int) -> None:
        if not files.is_locked(file):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

    class SecretCheck(asyncio.Protocol):
        """Hands a connection to a new protocol, once it has sent the secret."""

        def __init__(self, secret: bytes, factory: Callable[[], asyncio.BaseProtocol]) -> None:
            self._secret = secret
            self._factory = factory
            self._received = b""

        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self._transport = cast(asyncio.Transport, transport)
            self._timer = asyncio.get_running_loop().call_later(
                _SECRET_WAIT_S, self._transport.abort
            )

        def connection_lost(self, _error: Exception | None) -> None:
            self._timer.cancel()

        def data_received(self, data: bytes) -> None:
            self._received += data
            length = len(self._secret)
            if len(self._received) < length:
                return
            self._timer.cancel()
            if not secrets.compare_digest(self._received[:length], self._secret):
                self._transport.abort()
                return
            protocol = cast(asyncio.Protocol, self._factory())
            self._transport.set_protocol(protocol)
            protocol.connection_made(self._transport)
            # A client does not wait after the secret, so its request may be in the same read.
            if rest := self._received[length:]:
                protocol.data_received(rest)
