"""Objects and references in the form of release 0.13.0 stay readable, and are cleaned up."""

import hashlib

from timeball.client.testing import VirtualCluster

VALUE = "x" * 70_000
PACKED = b"\xdb" + (70_000).to_bytes(4) + VALUE.encode()
DIGEST = hashlib.sha256(PACKED).digest()
REFERENCE = {"$stored": b"\0timeball:value" + DIGEST, "$bytes": 70_005}
CLUSTER = "0123456789abcdef"


async def test_an_object_is_read_and_deleted_and_its_reference_is_unchanged(tmp_path, monkeypatch):
    monkeypatch.setenv("TIMEBALL_STORE", str(tmp_path))
    copy = tmp_path / DIGEST.hex() / f"{CLUSTER}-1000-00112233445566ff"
    copy.parent.mkdir()
    copy.write_bytes(PACKED)
    copy.with_name(f"{copy.name}.unused-2000").touch()
    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        assert await client.load(REFERENCE) == VALUE
        assert (await client.clean_store(adopt=CLUSTER)).deleted == 1
        assert not copy.parent.exists()
        created = await client.create(payload=VALUE)
        assert (await client.job(created.job_id)).payload == REFERENCE
