"""The address `dir:PATH`, and the files through which its clients and its node find each other.

    lock              held                                           so that
    the directory     shared, by every client                        the node sees the last one go
                      exclusively, by a node that ends without any   none arrives unseen
    `START_LOCK`      from the launch of a node until it serves      only one is launched
    `NODE_LOCK`       by a node, until its process has ended         its successor waits for it

The kernel releases the locks of a process that dies. A node whose start is slow touches
`START_LOCK` as it makes progress. Clients and nodes of different releases share a directory, so
these names and rules must not change.

These locks only coordinate. The node's lock of `DATA` keeps a second node from the journal, also
where they are not shared.
"""

import os
import re

SCHEME = "dir:"

DATA = "a"
"""The node's name, and its data directory."""
SOCKET = "node.sock"
"""The API's socket, which accepts connections only while a node serves requests."""
STOP_SOCKET = "node.stop"
"""A connection makes the node stop. Unlike a process id, it is valid in every container."""
START_LOCK = "node.start"
NODE_LOCK = "node.lock"
"""The lock file, into which each node writes its release and process id once, at its start."""
USERS_LOCK = "node.users"
"""On Windows, which cannot lock a directory, this file is locked in its place."""
LOG = "node.log"
SETTINGS = "settings.toml"
BACKUPS = "backups"


def is_directory(url: str) -> bool:
    """Return whether an address is that of a directory."""
    return url.startswith(SCHEME)


def parse_directory(url: str) -> str:
    """Return a directory's address with its real, absolute path. Raises ValueError."""
    path = url.removeprefix(SCHEME).strip()
    # `dir://data` looks like a URL with a relative path, but would name `/data`.
    if not path or not path.isprintable() or re.match("//[^/]", path):
        raise ValueError(f"{url!r} names no directory; write dir:data/jobs or dir:/var/lib/jobs")
    # All spellings of a directory give one address, which a later `chdir` does not change.
    return SCHEME + os.path.realpath(os.path.expanduser(path))
