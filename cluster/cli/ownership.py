"""Keeps a data directory usable by the node's user when root writes to it."""

import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from timeball._system import users


def chown_command(directory: Path, user: object) -> str:
    """Return the command that gives a data directory to a user."""
    return f"chown -R {user} {shlex.quote(str(directory))}"


@contextmanager
def keeping_owner(
    directory: Path, *, default: os.stat_result | None = None, advises: bool = True
) -> Iterator[None]:
    """Give what root writes to the owner of `directory`, or of the directory that it is made in.

    If that is root too, the owner of `default` gets it. Without one, the node's user is unknown,
    and a note says what to do if it `advises`.
    """
    if users.user_id() != 0:
        yield
        return
    top = directory = directory.resolve()
    # The command also creates the missing parents, through which the node's user must pass.
    while not top.parent.exists():
        top = top.parent
    owner = (top if top.exists() else top.parent).stat()
    if owner.st_uid == 0 and default is not None:
        owner = default
    try:
        yield
    finally:
        # This runs after a failure too, or root's leftovers would keep the node from starting.
        with suppress(OSError):  # nothing was written, or the file system has no owners
            if owner.st_uid != 0:
                users.give_tree(top, owner)
    if advises and directory.exists() and directory.stat().st_uid == 0:
        click.echo(f"Unless the node runs as root, now run: {chown_command(directory, 'USER')}")
