"""A real S3 server that stalls, fails, is full or keeps versions, and the ways to configure it."""

import asyncio
import hashlib
import itertools
import os
import sys
import time
from datetime import timedelta

import boto3
import pytest

from support.api_keys import APP, WORKER
from support.object_stores import KEY, SECRET, FaultyProxy, S3Store, objects_in
from timeball.client import Client, SyncClient, Unavailable
from timeball.client.messages import StoreInfo, UnusedValues
from timeball.client.store import access, copies
from timeball.client.store.access import GiveUpPolicy
from timeball.client.store.objects import Store, open_store
from timeball.client.store.sweep import Sweep

pytestmark = pytest.mark.slow

LARGE = b"x" * 100_000
CLUSTER, DAY_MS = "a" * 16, 86_400_000
PREFIXES = itertools.count()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    server = S3Store(tmp_path_factory.mktemp("bucket"))
    with asyncio.Runner() as runner:
        runner.run(server.start())
        yield server
        runner.run(server.remove())


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


@pytest.fixture
def proxy(server):
    with FaultyProxy(server.port) as proxy:
        url = server.url.replace(str(server.port), str(proxy.server_port))
        proxy.url = url.replace("/app?", f"/app{next(PREFIXES)}?")
        yield proxy


def access_to(url, limits=GiveUpPolicy(each_ms=60_000)):  # noqa: B008
    return Client("http://127.0.0.1:1")._access(Store(url), limits)


async def upload(store, value):
    digest = hashlib.sha256(value).digest()
    await copies.write(store, digest, memoryview(value), StoreInfo(cluster=CLUSTER, now_ms=0))
    return digest


async def sweep(store, days, unwritten=None):
    info = StoreInfo(cluster=CLUSTER, now_ms=days * DAY_MS)
    one = Sweep(store, info, {} if unwritten is None else unwritten)
    await one.begin_pass(1)
    while prefixes := await one.next_prefixes():
        await one.apply(UnusedValues(prefixes=prefixes, cluster=CLUSTER, now_ms=info.now_ms))
    return one.result


@pytest.mark.parametrize("kind", [Client, SyncClient])
async def test_an_enqueue_ends_at_its_time_limit_although_the_bucket_never_responds(
    shared_cluster, proxy, monkeypatch, kind
):
    monkeypatch.setenv("TIMEBALL_STORE", proxy.url)
    open_store(proxy.url)  # on a busy machine, loading its library could use up the time limit
    proxy.fault = lambda method, _: "stall" if method == "PUT" else None
    client = kind(shared_cluster.urls, timeout_ms=timedelta(seconds=4), **APP.options)
    began_s = time.monotonic()

    async def enqueue():
        if kind is Client:
            async with client:
                await client.create(payload=LARGE)
        else:
            with client:
                await asyncio.to_thread(client.create, payload=LARGE)

    with pytest.raises(Unavailable, match=r"the store s3://values/app\d+ has"):
        await enqueue()
    assert time.monotonic() - began_s < 30


@pytest.mark.parametrize("method", ["PUT", "GET"])
async def test_a_stalled_request_is_logged_and_tried_again(proxy, monkeypatch, caplog, method):
    monkeypatch.setattr(access, "STALL_MS", 300)
    store, stalls = access_to(proxy.url, GiveUpPolicy()), iter(["stall"])
    proxy.fault = lambda sent, _: next(stalls, None) if sent == method else None
    async with asyncio.timeout(20):
        assert await copies.read(store, await upload(store, LARGE)) == LARGE
    assert "has stalled" in caplog.text


async def test_slow_transfers_go_on(proxy, monkeypatch):
    monkeypatch.setattr(access, "STALL_MS", 2_000)
    store, downloads = access_to(proxy.url, GiveUpPolicy()), []
    proxy.fault = lambda method, _: "slow" if method == "PUT" else None
    async with asyncio.timeout(30):
        await upload(store, LARGE)
        key = objects_in(proxy.url)[0]
        proxy.fault = lambda method, _: downloads.append(method) or "slow"
        assert await store.get(key) == LARGE
    assert downloads == ["GET"]


async def test_every_operation_retries_a_transient_error(proxy):
    store, numbers = access_to(proxy.url), itertools.count()
    proxy.fault = lambda *_: None if next(numbers) % 5 else 503
    for number in range(20):
        assert await copies.read(store, await upload(store, bytes([number]))) == bytes([number])
    assert (await sweep(store, 1)).unused == 20
    assert (await sweep(store, 2)).deleted == 20
    proxy.fault = lambda *_: None
    assert objects_in(proxy.url) == []


async def test_a_bucket_at_its_quota_is_emptied(proxy):
    store, unwritten = access_to(proxy.url), {}
    for number in range(5):
        await upload(store, bytes([number]))
    proxy.fault = lambda method, _: 403 if method == "PUT" else None
    assert "cannot be marked" in (await sweep(store, 1, unwritten)).warnings[0]
    assert (await sweep(store, 2, unwritten)).deleted == 5
    assert (objects_in(proxy.url), unwritten) == ([], {})


async def test_a_clean_up_says_what_to_do_about_versions(server, shared_cluster, monkeypatch):
    keys = {"aws_access_key_id": KEY, "aws_secret_access_key": SECRET, "region_name": "us-east-1"}
    s3 = boto3.client("s3", endpoint_url=f"http://127.0.0.1:{server.port}", **keys)
    s3.create_bucket(Bucket="versions")
    s3.put_bucket_versioning(Bucket="versions", VersioningConfiguration={"Status": "Enabled"})
    s3.close()
    async with WORKER.client(shared_cluster.urls) as client:
        for bucket in ("values", "versions"):
            monkeypatch.setenv("TIMEBALL_STORE", server.url.replace("values", bucket))
            result = await client.clean_store()
            assert ("expires noncurrent versions" in repr(result)) == (bucket == "versions")


SIGNED = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}


@pytest.mark.parametrize(
    ("query", "variables"),
    [
        ("endpoint={}&allow_http=true", SIGNED),
        ("endpoint_url={}&aws_allow_http=true&timeout=20s&user_agent=test", SIGNED),
        ("", SIGNED | {"AWS_ENDPOINT_URL_S3": "{}", "AWS_ALLOW_HTTP": "true"}),
        ("", SIGNED | {"AWS_ENDPOINT_URL_S3": "{}"}),
        ("aws_endpoint_url_s3={}", SIGNED),
        ("", {"AWS_PROFILE": "work"}),
        ("profile=work", {}),
    ],
)
def test_documented_settings_reach_the_bucket(server, monkeypatch, tmp_path, query, variables):
    endpoint = f"http://127.0.0.1:{server.port}"
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/config").write_text(
        f"[profile work]\nregion = us-east-1\nendpoint_url = {endpoint}\n"
        f"aws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n"
    )
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(endpoint))
    assert Store(f"s3://values/app?{query.format(endpoint)}").backend.keys() != []


@pytest.mark.parametrize(
    ("url", "variables", "named"),
    [
        ("s3://values?allow_http=perhaps", {}, "option allow_http"),
        ("s3://values?max_retries=3", {}, "option max_retries"),
        ("s3://values?root_certificate=/missing.pem", {}, "root_certificate"),
        ("s3://values", {"AWS_CA_BUNDLE": "/missing.pem"}, "AWS_CA_BUNDLE"),
        ("s3://values", {"AWS_PROFILE": "missing"}, "profile .missing."),
        ("s3://values", {"AWS_USE_FIPS_ENDPOINT": "true"}, "AWS_USE_FIPS_ENDPOINT"),
        (
            "s3://values?endpoint=http://[::1]",
            {"AWS_ENDPOINT_URL_S3": "http://127.0.0.1"},
            "URL_S3",
        ),
        ("gs://values?timeout=soon", {}, "option timeout"),
        ("az://values", {"AZURE_STORAGE_CONNECTION_STRING": "x"}, "CONNECTION_STRING"),
    ],
)
def test_a_setting_that_cannot_work_is_named(monkeypatch, url, variables, named):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=named):
        Store(url)


def test_s3_names_the_extra_that_has_botocore(monkeypatch):
    monkeypatch.setitem(sys.modules, "botocore.session", None)
    with pytest.raises(ValueError, match=r"timeball\[store\]"):
        Store("s3://values")
