"""Tokens of a single sign-on proxy, the grants of their groups, and the role operate."""

import asyncio
import json
import re

import jwt
import pytest
from click.testing import CliRunner

from support.auth_nodes import ADMIN, AuthNodes, auth_table, read_stream
from support.raft_harness import virtual
from support.sign_on import GRANTS, Provider
from timeball.cluster.http.messages import StreamBroken
from timeball.cluster.provisioning.config_command import check

PROVIDER = Provider()


async def start(tmp_path, extra="", grants=GRANTS):
    PROVIDER.publish(tmp_path / "keys.json")
    nodes = AuthNodes()
    nodes._config += PROVIDER.table(tmp_path / "keys.json", extra, grants)
    return await nodes.start()


async def status(nodes, token, method="GET", target="/v1/jobs", body=None, **headers):
    return (await nodes.ask(token, method, target, body, **headers)).status


@virtual
async def test_only_a_current_token_of_the_issuer_for_this_audience_is_accepted(tmp_path):
    nodes = await start(tmp_path)
    now_s, claims = nodes.true_ms() // 1000, PROVIDER.claims("admin")
    refused = [
        ("has expired", PROVIDER.token("admin", exp=now_s)),
        ("`exp`", PROVIDER.token("admin", exp=None)),
        ("not valid yet", PROVIDER.token("admin", nbf=now_s + 3_600)),
        ("another audience", PROVIDER.token("admin", aud="wiki")),
        ('"aud"', PROVIDER.token("admin", aud=None)),
        ("another issuer", PROVIDER.token("admin", iss="https://id.example")),
        ("not signed", jwt.encode(claims, None, "none")),
        (
            "not signed",
            jwt.encode(claims, jwt.Key.load("s" * 32, "HS256"), headers={"kid": "first"}),
        ),
        ("not signed", Provider().token("admin")),
        ("name_claim", PROVIDER.token("admin", email=None)),
        ("not verified", PROVIDER.token("admin", email_verified=False)),
        ("is invalid", "eyJub3Q.anNvbg.eA"),
    ]
    for reason, token in refused:
        reply = await nodes.ask(token, "GET", "/v1/jobs")
        assert (reply.status, reason in reply.body["detail"]) == (401, True), (reason, reply)
        assert token not in reply.body["detail"]
        assert reply.body["type"].endswith(":unauthenticated")
        assert "sign-on token" in reply.body["title"]
        assert re.search(r"[:;] (sign in|check|set|verify|if the issuer)", reply.body["detail"])
    assert "through its proxy" in (await nodes.ask(None, "GET", "/v1/jobs")).body["detail"]
    unsigned = {"x_forwarded_email": "admin@example.com", "x_forwarded_groups": "platform"}
    assert await status(nodes, None, **unsigned, timeball_hops="1") == 401
    assert await status(nodes, PROVIDER.token("guest")) == 403
    for accepted in (PROVIDER.token("admin"), ADMIN, await nodes.create_key("k", "read")):
        assert await status(nodes, accepted) == 200


OF_THE_WIKI = [
    {"aud": ["timeball", "account"], "azp": "wiki"},
    {"aud": ["timeball", "wiki"]},
    {"azp": "timeball", "client_id": "wiki"},
    *({claim: "wiki"} for claim in ("azp", "appid", "cid", "client_id")),
]


@virtual
async def test_token_that_was_issued_to_another_application_is_refused(tmp_path):
    nodes = await start(tmp_path)
    for claims in (*OF_THE_WIKI, {"azp": ["wiki"]}):
        reply = await nodes.ask(PROVIDER.token("admin", **claims), "GET", "/v1/apikeys")
        assert reply.status == 401, claims
        assert re.search(r"'wiki'.*auth\.sso\.trusted_clients", reply.body["detail"])
    own = PROVIDER.token("admin", aud=["timeball", "account"], azp="timeball")
    assert await status(nodes, own) == 200


@virtual
async def test_token_of_a_trusted_client_is_accepted_if_it_is_for_this_audience(tmp_path):
    nodes = await start(tmp_path, "trusted_clients = ['wiki']")
    for claims in (*OF_THE_WIKI, {"azp": "timeball"}):
        assert await status(nodes, PROVIDER.token("admin", **claims)) == 200, claims
    for claims in ({"aud": "wiki", "azp": "wiki"}, {"azp": "shop"}, {"azp": ""}):
        assert await status(nodes, PROVIDER.token("admin", **claims)) == 401, claims


@virtual
async def test_reader_of_all_queues_who_operates_one_operates_only_that_one(tmp_path):
    nodes = await start(tmp_path)
    token = PROVIDER.token("operator")
    for queue, pause, cancel in (("billing", 200, 200), ("mail", 403, 404)):
        job = await nodes.admin("POST", "/v1/jobs", {"queue": queue})
        assert await status(nodes, token, "GET", f"/v1/jobs/{job['job_id']}") == 200
        assert await status(nodes, token, "POST", f"/v1/queues/{queue}/pause") == pause
        assert await status(nodes, token, "POST", f"/v1/jobs/{job['job_id']}/cancel") == cancel
        assert await status(nodes, token, "POST", "/v1/jobs", {"queue": queue}) == 403
    assert await status(nodes, token, "GET", "/v1/apikeys") == 403
    assert await status(nodes, token, "GET", "/v1/cluster/nodes") == 200
    identity = (await nodes.ask(token, "GET", "/v1/identity")).body
    assert (identity["key_name"], identity["roles"]) == ("operator@example.com", ["read"])
    assert identity["grants"][1] == {"role": "operate", "queues": ["billing"]}


@virtual
async def test_further_permission_of_a_request_must_hold_in_all_its_queues(tmp_path):
    grants = "".join(
        f"[[auth.sso.grants]]\npeople = ['*']\nrole = '{role}'\nqueues = ['{queue}']\n"
        for role, queue in (("admin", "billing"), ("submit", "mail"))
    )
    nodes = await start(tmp_path, grants=grants)
    await nodes.admin("POST", "/v1/jobs", {"queue": "mail"})
    token = PROVIDER.token("guest")
    assert (await nodes.ask(token, "GET", "/v1/cluster")).body["queues"] == []
    assert await status(nodes, token, "GET", "/v1/apikeys") == 403


@virtual
async def test_grant_applies_to_a_name_beyond_ascii_but_not_to_a_look_alike(tmp_path):
    people = ["Jürgen@example.com", "Özge@example.com", "kim@example.com", "\u212aai@example.com"]
    grants = f"[[auth.sso.grants]]\npeople = {json.dumps(people)}\nrole = 'read'\n"
    nodes = await start(tmp_path, grants=grants)
    granted = [*people, "jürgen@EXAMPLE.com", "özge@example.com", "Kim@example.com"]
    refused = ["\u212aim@example.com", "kai@example.com", "Jurgen@example.com"]
    found = {x: await status(nodes, PROVIDER.token("guest", email=x)) for x in granted + refused}
    assert found == dict.fromkeys(granted, 200) | dict.fromkeys(refused, 403)


@virtual
async def test_token_may_come_in_another_header_with_other_claims(tmp_path):
    extra = "header = 'X-Assertion'\nname_claim = 'sub'\ngroups_claim = 'realm.roles'"
    nodes = await start(tmp_path, extra)
    token = PROVIDER.token("guest", realm={"roles": ["platform"]})
    for key, name in ((None, "guest"), (ADMIN, "root")):
        reply = await nodes.ask(key, "GET", "/v1/identity", x_assertion=token)
        assert (reply.body["key_name"], reply.body["roles"]) == (name, ["admin"])
    assert await status(nodes, None, x_assertion="admin@example.com") == 401


@virtual
async def test_another_site_cannot_act_through_a_signed_in_browser(tmp_path):
    other = "https://app.example.com"
    nodes = await start(tmp_path, grants=f"{GRANTS}\n[process]\nallowed_origins = ['{other}']")
    pause = (PROVIDER.token("admin"), "POST", "/v1/queues/mail/pause")
    for origin in (other, "https://example.org", "null"):
        assert await status(nodes, *pause, origin=origin, sec_fetch_site="same-site") == 403
        assert await status(nodes, *pause, origin=origin, host="jobs.example.com") == 403
    assert await status(nodes, *pause, cookie="session=1") == 403
    own = {"origin": "https://jobs.example.com", "sec_fetch_site": "same-origin"}
    assert await status(nodes, *pause, cookie="session=1", **own) == 200
    assert await status(nodes, ADMIN, *pause[1:], origin=other) == 200


@virtual
async def test_long_polls_and_streams_end_when_the_token_expires(tmp_path):
    nodes = await start(tmp_path)
    job = await nodes.admin("POST", "/v1/jobs", {"queue": "mail"})
    token = PROVIDER.token("reader", exp=nodes.true_ms() // 1000 + 3)
    stream = await nodes.ask(token, "GET", "/v1/events")
    assert stream.status == 200
    wait = status(nodes, token, "GET", f"/v1/executions/{job['execution_id']}", prefer="wait=30")
    async with asyncio.timeout(4):
        ended = await asyncio.gather(wait, read_stream(stream), return_exceptions=True)
    assert (ended[0], type(ended[1])) == (401, StreamBroken)


@virtual
async def test_signing_keys_are_rotated_and_survive_a_broken_file(tmp_path):
    nodes, path, second = await start(tmp_path), tmp_path / "keys.json", Provider(key_id="second")
    keys, tokens = nodes.nodes["a"].signing_keys, (PROVIDER.token("admin"), second.token("admin"))

    async def statuses():
        keys.reload()
        return [await status(nodes, token) for token in tokens]

    assert await statuses() == [200, 401]
    second.publish(path, PROVIDER)
    assert await statuses() == [200, 200]
    path.write_text("{")
    assert await statuses() == [200, 200]
    assert [kind for kind, *_ in keys.problems()] == ["signing_keys"]
    second.publish(path)
    assert await statuses() == [401, 200]
    assert not list(keys.problems())


@pytest.mark.parametrize(
    ("old", "new", "keys", "message"),
    [
        ("", "", None, "billing-on-call in billing"),
        ("", "", None, "first for ES256"),
        ('["billing"]', '["bil*ling"]', None, "grants[1]: 'bil*ling' is not a name"),
        ('groups = ["staff"]', "", None, "grants[0]: give groups or people"),
        ('["staff"]', '["team-*"]', None, "are exact names"),
        ("'keys.json'", "'https://id.example.com/k'", None, "no outgoing calls"),
        ("keys_file", "trusted_clients = ['*']\nkeys_file", None, "exact client ids"),
        ("'keys.json'", "'missing.json'", None, "No such file"),
        ("", "", [{"kty": "oct", "k": "c2VjcmV0"}], "private or shared key"),
        ("", "", [{"kty": "RSA"}, {}], "no RSA, EC or EdDSA key"),
    ],
)
def test_config_check_finds_mistakes_in_single_sign_on(tmp_path, old, new, keys, message):
    (tmp_path / "keys.json").write_text(json.dumps({"keys": keys or [PROVIDER.public_key()]}))
    nodes = "[[nodes]]\nname = 'a'\nraft = '127.0.0.1:7101'\nhttp = '127.0.0.1:7001'\n"
    text = f"name = 'c'\n{nodes}{auth_table()}{PROVIDER.table('keys.json')}"
    (path := tmp_path / "timeball.toml").write_text(text.replace(old, new))
    result = CliRunner().invoke(check, [str(path), "--node", "a"])
    assert message in result.output
    assert result.exit_code == (2 if old or keys else 0)


@virtual
async def test_action_of_a_person_is_audited_under_their_name(tmp_path):
    nodes = await start(tmp_path)
    await nodes.admin("POST", "/v1/queues/billing/pause")
    await nodes.ask(PROVIDER.token("operator"), "POST", "/v1/queues/billing/resume")
    entries = (await nodes.admin("GET", "/v1/audit"))["entries"]
    assert [(one["actor"], one["actor_kind"], one["action"]) for one in entries] == [
        ("operator@example.com", "person", "resumeQueue"),
        ("root", "key", "pauseQueue"),
    ]
