"""Where keys come from and where they go: the configuration, withdrawals and the head cache."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from support.auth_nodes import ADMIN, auth_table
from timeball.cluster.api.encoding.handler_results import REQUEST_RULES
from timeball.cluster.api.pipeline.claim_release import Withdrawals
from timeball.cluster.config import ConfigError, parse_settings
from timeball.cluster.http.head_cache import HeadCache
from timeball.cluster.http.messages import Request, Response

NODE = "name = 'x'\n[[nodes]]\nname = 'a'\nraft = '127.0.0.1:1'\nhttp = '127.0.0.1:2'\n"
KEY = auth_table()


def parse(text):
    return parse_settings(NODE + text, Path("timeball.toml"))


def test_api_keys_are_required_once_the_auth_table_is_configured():
    assert parse("").auth is None
    assert parse("[auth]\nenabled = false\n" + KEY).auth is None
    assert [key.name for key in parse(KEY).auth.keys] == ["root"]


@pytest.mark.parametrize(
    ("text", "field", "detail"),
    [
        ("[auth]\n", "auth.keys", 'role = "admin"'),
        (KEY.replace("'admin'", "'read'"), "auth.keys", 'role = "admin"'),
        (KEY.replace("'admin'", "'boss'"), "auth.keys[0].role", "Invalid enum value 'boss'"),
        (KEY + KEY, "auth.keys[1].sha256", "listed twice"),
        (KEY + auth_table("other"), "auth.keys[1].name", "used twice"),
        (KEY.partition("sha256")[0] + f"sha256 = '{ADMIN}'", "auth.keys[0].sha256", "64 hex"),
        (KEY + f"key = '{ADMIN}'", "auth.keys[0].key", "unknown"),
    ],
    ids=range(7),
)
def test_invalid_auth_table_is_rejected_without_quoting_a_key(text, field, detail):
    with pytest.raises(ConfigError) as caught:
        parse(text)
    assert caught.value.field == field
    assert detail in caught.value.detail
    assert ADMIN not in str(caught.value)


@pytest.mark.parametrize(("name", "cached"), [("X-Other", True), ("Authorization", False)])
def test_a_head_with_a_key_is_not_cached(name, cached):
    cache = HeadCache(REQUEST_RULES.varying_headers)
    data = f"GET / HTTP/1.1\r\n{name}: Bearer k\r\n\r\n".encode()
    cache.add(data, Request("GET", "/", headers={name.lower(): "Bearer k"}))
    assert (cache.find(data) is not None) == cached


async def test_claim_withdrawal_is_sent_with_the_api_key_of_its_claim():
    sent, last = [], asyncio.Event()

    async def send(request):
        key = request.headers.get("authorization")
        sent.append((key, msgspec.msgpack.decode(request.body)["request_ids"]))
        if key is None:
            last.set()
        return Response(401 if key == "revoked" else 200)

    withdrawals = Withdrawals(send)
    for request_id, key in (("1", "revoked"), ("1", "red"), ("2", "blue"), ("3", "red"), ("4", "")):
        withdrawals.add(request_id, key)
    withdrawals.forget("2", "red")  # another key's claim of the same id
    await asyncio.wait_for(last.wait(), 5)
    assert sent == [("revoked", ["1"]), ("red", ["1", "3"]), ("blue", ["2"]), (None, ["4"])]
    await withdrawals.stop()
