"""A digest shows that a sensitive argument has changed, and nothing else."""

import msgspec
import pytest

from timeball.cluster.api.views.sensitive_digests import sensitive_digests


def call(args):
    return {"task": "pay", "args": args}


def django_call(args):
    return call({"call": {"args": [], "kwargs": args, "backend": "", "enqueued_at": ""}})


@pytest.mark.parametrize("payload_of", [call, django_call, dict])
def test_digest_changes_only_with_its_value_and_matches_no_other_argument(payload_of):
    def digests(job_id=1, **changes):
        args = {"pin": "1234", "puk": "1234", "note": ""} | changes
        payload = payload_of(args) | {"sensitive": ["pin", "puk", "absent"]}
        return sensitive_digests(job_id, msgspec.msgpack.encode(payload))

    first = digests()
    assert list(first) == ["pin", "puk"]
    assert digests(note="large" * 20_000) == first
    assert digests(pin="1235")["puk"] == first["puk"]
    assert len({first["pin"], first["puk"], digests(pin="1235")["pin"], digests(2)["pin"]}) == 4
