"""Overwrites the last copies of deleted rows in the archive's files.

With `secure_delete`, SQLite overwrites a deleted row and every free page. Two kinds of copy remain:
those in the write-ahead log, and those that stay in the middle of a page when SQLite moves a row to
another one. `VACUUM` would remove the second kind, but needs a second copy of the file and blocks
all writes. So the unallocated middle of each leaf page is filled with zeros, which changes no
content (https://sqlite.org/fileformat.html#b_tree_pages).
"""

import sqlite3
import struct

from timeball._system import files
from timeball.cluster.archive.storage.database import empty_log, scalar

_STEP_BYTES = 8 * 1024 * 1024
_LEAF = struct.Struct(">BxxHHx")
"""The header of a leaf page: its kind, its number of cells, and where their content begins."""
_LEAF_KINDS = (10, 13)
_MAX_PAGES = min(_LEAF_KINDS) << 24
"""An overflow page begins with a page number. Beyond this one, it could look like a leaf."""


class Scrubber:
    """One pass at a time over the file. Use it between the writing connection's transactions.

    It goes from the last page to the first, because vacuuming moves pages in that direction.
    """

    def __init__(self, db: sqlite3.Connection, file: int | None) -> None:
        """`file` must stay open as long as `db`: closing it would release SQLite's locks."""
        self._db = db
        self._file = file
        self._pass = 0
        self._pages_left = 0

    def step(self, number: int) -> bool:
        """Continue the pass with this number, or begin it. Return whether it is complete."""
        db = self._db
        file = self._file
        if file is None:
            return True
        # The file is edited behind SQLite's back, so it must have the latest version of each page.
        if not empty_log(db):
            return False
        size = scalar(db, "PRAGMA page_size")
        count = scalar(db, "PRAGMA page_count")
        if count >= _MAX_PAGES:
            return True
        # A new number is a later compaction, whose deletions may be in pages that were passed.
        end = min(self._pages_left, count) if number == self._pass else count
        start = max(end - _STEP_BYTES // size, 0)
        pages = files.pread(file, (end - start) * size, start * size)
        changed = False
        for at in range(0, len(pages), size):
            kind, cells, content = _LEAF.unpack_from(pages, at)
            first = at + _LEAF.size + 2 * cells
            # In SQLite's format, an offset of 0 stands for 65,536.
            last = at + min(content or size, size)
            if kind in _LEAF_KINDS and pages.count(0, first, last) < last - first:
                files.pwrite(file, bytes(last - first), start * size + first)
                changed = True
        if changed:
            try:
                files.sync(file)
            except OSError:
                # Or the next pass would find its zeros in the page cache, and write nothing.
                files.pwrite(file, pages, start * size)
                raise
            db.execute("PRAGMA shrink_memory")  # or a cached page could be written back
        self._pass = number
        self._pages_left = start
        return start == 0
