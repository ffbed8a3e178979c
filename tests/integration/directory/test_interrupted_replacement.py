"""`restore --replace` and `grow` are killed while a directory has no data."""

import pytest

from support.directories import payloads, refusal
from timeball.client import SyncClient

KILLED_ONCE_THE_DATA_HAS_MOVED = """
import os
from timeball.client.cli import main

def replace(source, target, replace=os.replace):
    replace(source, target)
    if not os.path.exists("data/jobs/a"):
        os._exit(9)

os.replace = replace
main()
"""
RESTORE = ("restore", "FILE", "--replace")
GROW = ("grow", "dir:data/jobs", "--config", "prod/timeball.toml")


def create(product, payload):
    with SyncClient(product.url) as client:
        return int(client.create(payload=payload).job_id)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_killed_restore_loses_no_job_and_repeats_no_id(product, is_repeated):
    create(product, 1)
    product.timeball("cluster", "backup", "FILE")
    product.timeball(*RESTORE)
    last_id = create(product, 2)
    product.python("-c", KILLED_ONCE_THE_DATA_HAS_MOVED, *RESTORE, code=9)
    if is_repeated:
        product.timeball(*RESTORE)
    assert payloads(product.url) == [1]
    assert create(product, 3) > last_id


@pytest.mark.parametrize("has_program", [False, True])
def test_killed_growth_refuses_programs_and_can_be_repeated(product, has_program):
    create(product, 1)
    product.timeball("init", "prod")
    product.python("-c", KILLED_ONCE_THE_DATA_HAS_MOVED, *GROW, code=9)
    if has_program:
        assert "moved to a cluster" in refusal(product.url)
    product.timeball(*GROW)
    assert payloads(f"dir:{product.root}/prod/data") == [1]
