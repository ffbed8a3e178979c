"""A key with the role backup sends backups to a real S3 server and to pipes; nodes restore them."""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import pytest_asyncio

from support.api_keys import ADMIN
from support.deployment.files import shell_blocks
from support.object_stores import SECRET, FaultyProxy, S3Store
from support.programs import program
from support.real_clusters import RealCluster
from timeball.client.messages import Failure, NewJob, Retry
from timeball.client.store.objects import find_object

pytestmark = pytest.mark.asyncio(loop_scope="module")
JOBS = 420
"""Their 25 MB are uploaded in three parts."""


class Site:
    """One node with jobs and a dead letter, and a shell that has the key for backups."""

    def __init__(self, cluster, directory, key):
        self.cluster, self.directory = cluster, directory
        path = f"{Path(sys.executable).parent}:{program('age').parent}:{os.defpath}"
        self.environment = {"PATH": path, "HOME": str(directory), "TIMEBALL_API_KEY": key}
        self.environment |= {"TIMEBALL_URLS": cluster.urls[0]}
        self.environment |= {"TIMEBALL_CA_FILE": str(cluster.ca_file)}

    async def shell(self, script, *arguments, code=0):
        done = await asyncio.to_thread(
            subprocess.run,
            ["bash", "-c", script, "-", *map(str, arguments)],
            cwd=self.directory,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        output = done.stdout + done.stderr
        assert done.returncode == code, output
        assert not re.search(f"Traceback|Exception|{SECRET}", output), output
        return output

    async def confirmed(self):
        """Return how many backups have counted."""
        async with ADMIN.client(self.cluster.urls) as client:
            return len([one async for one in client.audit_log(action="confirmBackup")])

    async def assert_restores(self, script, *arguments, directory):
        new = RealCluster.in_directory(directory, names=("x",))
        output = await self.shell(f"{script} --config {new.config} --node x", *arguments)
        assert "archived executions: 1" in output
        async with new, ADMIN.client(new.urls) as client:
            assert (await client.queue("default")).scheduled == JOBS


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("site")
    async with RealCluster.in_directory(directory / "old", names=("a",)) as cluster:
        async with ADMIN.client(cluster.urls) as client:
            await client.create(queue="failing", retry=Retry(max_attempts=1))
            (one,) = (await client.claim(queue="failing", worker="w", wait_ms=10_000)).executions
            await client.fail([Failure(one.execution_id, one.token)])
            await client.create_many([NewJob(payload="x" * 60_000)] * JOBS)
            key = (await client.create_api_key("nightly", "backup")).key
        yield Site(cluster, directory, key)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def s3(tmp_path_factory):
    store = S3Store(tmp_path_factory.mktemp("s3"))
    try:
        await store.start()
        yield store
    finally:
        await store.remove()


def url_in(s3, key, port=None):
    options = s3.url.partition("&")[2].replace(f":{s3.port}", f":{port or s3.port}")
    return f"s3://values/{key}?{options}"


def keys_in(s3, folder):
    return find_object(url_in(s3, "")).bucket.keys(folder)


async def test_backup_goes_to_a_bucket_and_is_restored_from_it(site, s3, tmp_path):
    before = await site.confirmed()
    output = await site.shell('timeball cluster backup "$1"', url_in(s3, "nightly/"))
    (key,) = keys_in(s3, "nightly")
    assert f"s3://values/{key} (verified)" in output
    assert await site.confirmed() == before + 1
    assert "--force" in await site.shell('timeball cluster backup "$1"', url_in(s3, key), code=1)
    listed = await site.shell('timeball restore "$1" --check', url_in(s3, "nightly/"), code=3)
    assert key.removeprefix("nightly/") in listed
    missing = await site.shell('timeball restore "$1" --check', url_in(s3, "none"), code=3)
    assert "no such object" in missing
    await site.assert_restores('timeball restore "$1"', url_in(s3, key), directory=tmp_path)


@pytest.mark.parametrize("fault", ["a part is refused", "the end is refused", "killed", "stopped"])
async def test_upload_that_is_cut_off_leaves_no_backup(site, s3, fault):
    before, sizes = await site.confirmed(), []

    def decide(_method, size):
        sizes.append(size)
        if fault == "the end is refused":
            return 403 if 0 < size < 10_000 else None
        if sum(one > 10_000 for one in sizes) < 2:
            return None
        if fault != "a part is refused":
            os.kill(int((site.directory / "pid").read_text()), 9 if fault == "killed" else 2)
        return 403

    with FaultyProxy(s3.port) as proxy:
        proxy.fault = decide
        script = 'echo $$ > pid; exec timeball cluster backup "$1"'
        url = url_in(s3, "cut/", proxy.server_port)
        await site.shell(script, url, code=-9 if fault == "killed" else 1)
    assert max(sizes) >= 10_000_000, "the upload had begun"
    assert (keys_in(s3, "cut"), await site.confirmed()) == ([], before)


async def test_download_that_is_cut_off_completes_no_upload(s3):
    def upload():
        with find_object(url_in(s3, "")).bucket.writing("broken/backup") as write:
            write(bytes(size))
            raise EOFError

    for size in (100, 25_000_000):  # noqa: B007
        with pytest.raises(EOFError):
            upload()
    assert keys_in(s3, "broken") == []


async def test_failed_backup_aborts_its_upload_and_keeps_its_error(s3):
    def upload():
        with find_object(url_in(s3, "", proxy.server_port)).bucket.writing("aborted") as write:
            for _ in range(3):
                write(bytes(8_000_000))
            raise EOFError

    methods = []
    with FaultyProxy(s3.port) as proxy:
        proxy.fault = lambda method, _: methods.append(method) or {"DELETE": 403}.get(method)
        with pytest.raises(EOFError):
            upload()
    assert "DELETE" in methods


async def test_backup_sends_the_checksums_that_object_lock_needs(site, s3):
    with FaultyProxy(s3.port) as proxy:
        url = url_in(s3, "locked/", proxy.server_port) + "&checksum_algorithm=sha256"
        await site.shell('timeball cluster backup "$1"', url)
    assert ["x-amz-checksum-sha256" in one for one in proxy.put_headers] == [True] * 3


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
async def test_restore_by_root_gives_the_files_to_the_owner_of_the_volume(site, tmp_path):
    for owner in (10001, 0):
        new = RealCluster.in_directory(tmp_path / str(owner), names=("x",))
        data = new.settings.data_dir("x")
        data.parent.mkdir(parents=True, exist_ok=True)
        os.chown(data.parent, owner, 0)
        script = 'timeball cluster backup - | timeball restore - --config "$1" --node x'
        output = await site.shell(script, new.config)
        assert {one.stat().st_uid for one in (data, *data.rglob("*"))} == {owner}
        assert ("chown -R" in output) is (owner == 0)


async def test_upload_survives_a_failed_request(site, s3):
    faults = iter([None, 503])
    with FaultyProxy(s3.port) as proxy:
        proxy.fault = lambda _method, _size: next(faults, None)
        await site.shell('timeball cluster backup "$1"', url_in(s3, "again/", proxy.server_port))
    assert len(keys_in(s3, "again")) == 1


async def test_backup_through_age_counts_only_if_the_whole_pipeline_succeeds(site, tmp_path):
    encrypt, check = shell_blocks("backup.md", "Encrypt a backup")
    before = await site.confirmed()
    assert "cannot write standard output" in await site.shell(encrypt, code=1)  # no recipients
    await site.shell("timeball cluster backup - > /dev/full", code=1)
    await site.shell("timeball cluster backup - > plain")
    assert await site.confirmed() == before

    await site.shell("age-keygen -o key.txt && age-keygen -y key.txt > recipients.txt")
    await site.shell(encrypt)
    assert await site.confirmed() == before + 1
    assert "standard input is intact" in await site.shell(check)
    assert "decrypt" in await site.shell("timeball restore timeball.backup.age --check", code=3)
    restore = check.strip().removesuffix("--check")
    await site.assert_restores(restore, directory=tmp_path / "piped")
    await site.assert_restores("timeball restore <(cat plain)", directory=tmp_path / "fifo")

    new = RealCluster.in_directory(tmp_path / "cut", names=("x",))
    script = f"head -c -1 plain | timeball restore - --config {new.config} --node x"
    assert "truncated" in await site.shell(script, code=3)
    assert not new.settings.data_dir("x").exists()


async def test_backups_to_a_directory_get_new_names_and_show_in_the_status(site):
    await site.shell("mkdir kept && timeball cluster backup kept/ && timeball cluster backup kept/")
    assert len(list((site.directory / "kept").glob("timeball-*.backup"))) == 2
    assert "needs the role" in await site.shell("timeball cluster", code=1)
    status = await site.shell('timeball cluster --api-key "$1"', ADMIN.secret)
    assert re.search(r"last backup:? +0:0\d:\d\d ago", status)
