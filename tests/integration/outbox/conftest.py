"""A real PgBouncer in front of the tests' PostgreSQL."""

import os
import subprocess
import tempfile
import time
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from support.programs import program

SETTINGS = """\
[databases]
* = host={host} user={user}
[pgbouncer]
pool_mode = transaction
default_pool_size = 6
auth_type = any
unix_socket_dir = {directory}
"""


@pytest.fixture
def pgbouncer(database):
    """The connection string of an empty database, through a pool in transaction mode."""
    server = conninfo_to_dict(database)
    with tempfile.TemporaryDirectory(prefix="timeball-pgbouncer-") as directory:
        (home := Path(directory)).chmod(0o777)
        (home / "ini").write_text(SETTINGS.format(directory=directory, **server))
        user = ["--user=nobody"] if os.geteuid() == 0 else []  # as root it refuses to run
        command = [program("pgbouncer"), *user, home / "ini"]
        address = f"host={directory} port=6432 user={server['user']} dbname={server['dbname']}"
        with (
            (home / "log").open("wb") as log,
            subprocess.Popen(command, stderr=log) as process,
        ):
            try:
                while not _accepts(address):
                    assert process.poll() is None, (home / "log").read_text()
                    time.sleep(0.02)
                yield address
            finally:
                process.kill()


def _accepts(address):
    try:
        psycopg.connect(address).close()
    except psycopg.OperationalError:
        return False
    return True
