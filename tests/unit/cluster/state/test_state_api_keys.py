"""API keys and admin events in the state machine."""

import msgspec
import pytest

from timeball.cluster.state.features.api_keys import FEATURE
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.api_keys import ApiKey
from timeball.cluster.state.schema.operations import (
    Audited,
    CreateApiKey,
    RaiseLevel,
    RevokeApiKey,
    RewindLogTime,
)
from timeball.cluster.state.schema.results import ChangeStatus


@pytest.fixture
def log(log):
    log.apply(RaiseLevel(1, feature_levels.API_KEYS))
    return log


def digest(number):
    return bytes([number]) * 32


def create(log, name, number, **fields):
    key = ApiKey(**{"name": name, "digest": digest(number), "roles": ("read",), **fields})
    return log.apply(CreateApiKey(key))[0].status


def revoke(log, name):
    return log.apply(RevokeApiKey(name))[0].status


def names(log):
    return [key.name for key in log.machine.list_api_keys("", 100)]


def test_revoked_api_key_cannot_be_created_again(log):
    assert create(log, "ci", 1) is ChangeStatus.CREATED
    assert log.machine.api_key(digest(1)).created_ms == log.now_ms
    assert revoke(log, "ci") is ChangeStatus.CHANGED
    assert revoke(log, "ci") is ChangeStatus.UNCHANGED
    assert revoke(log, "other") is ChangeStatus.UNKNOWN
    for name in ("ci", "other"):
        assert create(log, name, 1) is ChangeStatus.TAKEN
    assert not log.machine.api_key(digest(1)).is_active(log.now_ms)


def test_api_key_name_is_reusable_only_after_expiry_or_revocation(log):
    create(log, "ci", 1, expires_ms=log.now_ms + 1_000)
    log.pass_ms(999)
    assert create(log, "ci", 2) is ChangeStatus.TAKEN
    log.pass_ms(1)
    assert create(log, "ci", 2) is ChangeStatus.CREATED
    revoke(log, "ci")
    assert create(log, "ci", 3) is ChangeStatus.CREATED
    assert [log.machine.api_key(digest(number)) is None for number in (1, 2, 3)] == [
        True,
        True,
        False,
    ]


def test_only_inactive_api_keys_are_evicted_for_new_ones(log, monkeypatch):
    monkeypatch.setattr(bounds, "MAX_API_KEYS", 3)
    for number, name in enumerate("abc"):
        create(log, name, number)
    assert create(log, "d", 4) is ChangeStatus.FULL
    for name in "cb":
        log.pass_ms(1)
        revoke(log, name)
    assert create(log, "d", 4) is ChangeStatus.CREATED
    assert names(log) == ["a", "b", "d"]


@pytest.mark.parametrize(
    "fields",
    [
        {"digest": b"short"},
        {"roles": ()},
        {"roles": ("root",)},
        {"queues": ("",)},
        {"queues": ("q",) * 33},
        {"expires_ms": -1},
    ],
    ids=lambda fields: str(fields)[:30],
)
def test_invalid_api_key_is_not_stored(log, fields):
    assert create(log, "ci", 1, **fields) is ChangeStatus.INVALID
    assert names(log) == []


def test_snapshot_has_the_api_keys_as_of_its_start(log):
    create(log, "b", 1, queues=("mail-*",))
    create(log, "a", 2)
    revoke(log, "a")
    keys, before = log.machine.list_api_keys("", 9), log.machine.digest()
    snapshot = log.machine.dump()
    revoke(log, "b")
    loaded = StateMachine()
    loaded.load(snapshot)
    assert loaded.list_api_keys("", 9) == keys
    assert loaded.api_key(digest(1)) == keys[1]
    assert loaded.digest() == before


def test_snapshot_with_a_duplicate_api_key_is_rejected(log):
    create(log, "a", 1)
    create(log, "b", 2)
    chunks = list(log.machine.dump())
    assert msgspec.msgpack.decode(chunks[-2])[0] == FEATURE.sections[0].number
    chunks[-2] = chunks[-2].replace(digest(2), digest(1))
    with pytest.raises(ValueError, match="API key 'b' is invalid or appears twice"):
        StateMachine().load(chunks)


def test_log_time_rewind_keeps_api_key_revocations_and_expiry_times(log):
    present_ms = log.now_ms
    log.pass_ms(10**9)
    create(log, "ci", 1, expires_ms=present_ms + 10**10)
    revoke(log, "ci")
    log.now_ms = present_ms
    log.apply(RewindLogTime(present_ms))
    key = log.machine.api_key(digest(1))
    assert (key.created_ms, key.revoked_ms) == (present_ms, present_ms)
    assert key.expires_ms == present_ms + 10**10


def test_an_admin_action_emits_an_event_only_if_it_changed_something(log):
    create(log, "ci", 1)
    action = Audited("root", "revokeApiKey", "ci", "", RevokeApiKey("ci"))
    assert log.apply(action)[0].status is ChangeStatus.CHANGED
    ((kind, *_, key_name, what),) = log.applied.events
    assert (kind, key_name, what) == (EventKind.ADMIN_ACTION, "root", "revokeApiKey ci")
    assert log.apply(action)[0].status is ChangeStatus.UNCHANGED
    assert list(log.applied.events) == []
