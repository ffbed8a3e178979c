"""A real MariaDB, which listens only on a socket in a temporary directory."""

import getpass
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import pymysql

from support.programs import program

_START_S = 60


@contextmanager
def running_mariadb(*databases):
    """Run a server with these empty databases, and yield the path of its socket."""
    # Not pytest's directory, in which the socket's path may be too long.
    with tempfile.TemporaryDirectory(prefix="timeball-mariadb-") as directory:
        home = Path(directory)
        (home / "data").mkdir()
        socket = str(home / "socket")
        command = [
            program("mariadbd"),
            "--no-defaults",
            f"--user={getpass.getuser()}",
            f"--datadir={home / 'data'}",
            f"--socket={socket}",
            "--skip-networking",
            "--skip-grant-tables",  # so it needs no system tables
            "--innodb-log-file-size=4M",
            "--innodb-flush-log-at-trx-commit=0",
        ]
        with (home / "log").open("wb") as log, subprocess.Popen(command, stderr=log) as server:
            try:
                with _connect(socket, server, home / "log") as connection:
                    for name in databases:
                        connection.query(f"CREATE DATABASE {name}")
                yield socket
            finally:
                server.kill()


def _connect(socket, server, log):
    by_s = time.monotonic() + _START_S
    while not Path(socket).exists():
        assert server.poll() is None, log.read_text()
        assert time.monotonic() < by_s, log.read_text()
        time.sleep(0.02)
    return pymysql.connect(unix_socket=socket)
