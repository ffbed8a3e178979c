"""A value whose hash changes on request, as that of a string does from process to process."""

import zlib
from dataclasses import dataclass

_salt = [0]


def set_salt(salt):
    """Stand for a new process. A set that was built before must not be searched afterwards."""
    _salt[0] = salt


@dataclass(frozen=True)
class Salted:
    name: str

    def __hash__(self):
        return hash((_salt[0], zlib.crc32(self.name.encode())))
