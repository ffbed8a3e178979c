"""What a worker reads to learn that a process which it has started runs newer code."""

import asyncio
import os
from contextlib import closing
from pathlib import Path

import msgspec

from timeball._system import markers
from timeball.client.worker.hosting.newer_workers import ChildWorkers, WorkerKey


def test_check_for_newer_code_reads_no_file_of_a_library(monkeypatch):
    """It runs in the event loop, which a thousand files on a slow disk would block."""
    read = []

    def unchanged(path):
        read.append(path)
        return 0

    monkeypatch.setattr(markers, "changed_ns", unchanged)
    key = WorkerKey.of("shop", [], ["dir:jobs"])
    with closing(ChildWorkers(key)) as children:
        Path(os.environ[key.variable]).touch()  # as a child's worker does
        assert not children.have_newer_code()
    assert __file__ in read
    assert not {asyncio.__file__, msgspec.__file__} & set(read)
