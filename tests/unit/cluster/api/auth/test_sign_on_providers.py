"""The tokens and public keys of identity providers.

The claims follow each provider's documentation, with example values, and are signed by test keys.
"""

import json
from functools import cache

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from support.sign_on import OVERAGE, Provider

ANN = "ann@example.com"
APP, TENANT, GROUP = (f"0000111{n}-aaaa-2222-bbbb-3333cccc4444" for n in range(3))
GRANTS = f"""
[[auth.sso.grants]]
groups = ["platform", "{GROUP}"]
role = "admin"
[[auth.sso.grants]]
people = ["{ANN}", "securetoken.google.com/shop:{ANN}"]
role = "read"
"""


@cache
def private_key(kind):
    if kind.startswith("RSA-"):
        return rsa.generate_private_key(65_537, int(kind[4:]))
    if kind.startswith("P-"):
        return ec.generate_private_key(getattr(ec, f"SECP{kind[2:]}R1")())
    return (ed448.Ed448PrivateKey if kind == "Ed448" else ed25519.Ed25519PrivateKey).generate()


def family(kind):
    return jwt.get_algorithm_by_name({"R": "RS256", "P": "ES256", "E": "EdDSA"}[kind[0]])


def jwk(kind, **fields):
    return family(kind).to_jwk(private_key(kind).public_key(), as_dict=True) | fields


def signed(claims, kind, algorithm):
    signer = jwt.PyJWS()
    if algorithm not in signer.get_algorithms():
        signer.register_algorithm(algorithm, family(kind))
    claims = {name: value for name, value in claims.items() if value is not None}
    payload = json.dumps({"exp": 2**32, **claims}).encode()
    return signer.encode(payload, jwt.Key.load(private_key(kind), algorithm, jws=signer))


async def start(tmp_path, keys, encoding="utf-8", **settings):
    (path := tmp_path / "keys.json").write_text(json.dumps({"keys": keys}), encoding)
    settings = {"issuer": "https://id.example.com", "audience": "timeball", **settings}
    lines = "".join(f"{name} = {value!r}\n" for name, value in settings.items())
    nodes = AuthNodes()
    nodes._config += f"\n[auth.sso]\nkeys_file = '{path}'\n{lines}{GRANTS}"
    return await nodes.start()


ADMIN, READER = (200, "api_keys"), (403, "has read")
FOREIGN, UNVERIFIED = (401, "another application"), (401, "not verified")
UNNAMED, OTHER_AUDIENCE, TOO_MANY = (401, "name_claim"), (401, "another audience"), (403, "overage")

ENTRA_V1 = {"iss": f"https://sts.windows.net/{TENANT}/", "ver": "1.0", "upn": ANN}
ENTRA_V2 = {"iss": f"https://login.microsoftonline.com/{TENANT}/v2.0", "ver": "2.0", "email": ANN}
OKTA, AUTH0 = "https://example.okta.com/oauth2/default", "https://example.auth0.com/"
API, BACKEND = "https://jobs.example.com", "/projects/1/global/backendServices/2"
IAP = {"iss": "https://cloud.google.com/iap", "aud": BACKEND, "azp": BACKEND}
GCIP = {"email": ANN, "email_verified": False}

PROVIDERS = {
    "Keycloak": (
        {"groups_claim": "realm_access.roles"},
        {"iss": "https://id.example.com/realms/staff", "aud": "timeball", "azp": "timeball",
         "typ": "ID", "email": ANN, "email_verified": True,
         "realm_access": {"roles": ["offline_access", "platform"]}},
        [({}, ADMIN),
         ({"typ": "Bearer", "aud": ["timeball", "account"]}, ADMIN),
         ({"typ": "Bearer", "aud": ["timeball", "account"], "azp": "wiki"}, FOREIGN),
         ({"typ": "Bearer", "aud": "account"}, OTHER_AUDIENCE),
         ({"email_verified": False}, UNVERIFIED)],
    ),
    "Keycloak with addresses as user names": (
        {"name_claim": "preferred_username"},
        {"iss": "https://id.example.com/realms/staff", "aud": "timeball",
         "preferred_username": ANN, "email": ANN.title(), "email_verified": False},
        [({}, (403, "not verified")), ({"groups": ["platform"]}, ADMIN),
         ({"email_verified": True}, READER), ({"email": "ann@example.org"}, READER)],
    ),
    "Entra v1": (
        {"audience": APP, "name_claim": "upn"},
        {**ENTRA_V1, "aud": APP, "tid": TENANT, "groups": [GROUP]},
        [({}, ADMIN),
         ({"email": "ann@example.org", "xms_edov": False}, ADMIN),
         ({"email": ANN, "groups": None}, READER),
         ({"appid": "wiki", "appidacr": "1"}, FOREIGN),
         ({"groups": None, "hasgroups": True}, TOO_MANY)],
    ),
    "Entra v1 access token": (
        {"audience": f"api://{APP}", "name_claim": "upn", "trusted_clients": [APP]},
        {**ENTRA_V1, "aud": f"api://{APP}", "appid": APP, "groups": [GROUP]},
        [({}, ADMIN), ({"appid": "wiki"}, FOREIGN), ({"upn": None, "idtyp": "app"}, UNNAMED)],
    ),
    "Entra v2": (
        {"audience": APP},
        {**ENTRA_V2, "aud": APP, "tid": TENANT, "groups": [GROUP]},
        [*(({"xms_edov": yes}, ADMIN) for yes in (None, True, "true", "1")),
         *(({"xms_edov": no}, UNVERIFIED) for no in (False, "False", "0", 0)),
         ({"xms_edov": False, "email_verified": True}, UNVERIFIED),
         ({"azp": "wiki", "azpacr": "1"}, FOREIGN),
         ({"iss": ENTRA_V1["iss"]}, (401, "another issuer")),
         ({"groups": None}, (403, "xms_edov")),
         ({"groups": None, "xms_edov": True}, READER),
         ({**OVERAGE, "xms_edov": True}, READER),
         (OVERAGE, TOO_MANY),
         ({**OVERAGE, "email": "bob@example.com"}, TOO_MANY)],
    ),
    "Entra v1 by address": (
        {"audience": APP},
        {**ENTRA_V1, "aud": APP, "email": ANN},
        [({}, (403, "xms_edov")), ({"xms_edov": True}, READER), ({"groups": [GROUP]}, ADMIN)],
    ),
    "Entra app roles": (
        {"audience": APP, "groups_claim": "roles"},
        {**ENTRA_V2, **OVERAGE, "aud": APP, "roles": ["platform"]},
        [({}, ADMIN)],
    ),
    "Okta": (
        {},
        {"iss": OKTA, "ver": 1, "aud": "timeball", "amr": ["pwd"], "email": ANN,
         "email_verified": True, "groups": ["Everyone", "platform"]},
        [({}, ADMIN), ({"aud": "wiki"}, OTHER_AUDIENCE)],
    ),
    "Okta access token": (
        {"audience": API, "name_claim": "sub", "trusted_clients": ["proxy"]},
        {"iss": OKTA, "ver": 1, "aud": API, "cid": "proxy", "sub": ANN, "scp": ["openid"]},
        [({}, READER), ({"cid": "wiki"}, FOREIGN)],
    ),
    "Auth0": (
        {"groups_claim": f"{API}/roles"},
        {"iss": AUTH0, "aud": "timeball", "sub": "auth0|1", "email": ANN, "email_verified": True,
         f"{API}/roles": ["platform"]},
        [({}, ADMIN), ({"email_verified": False}, UNVERIFIED)],
    ),
    "Auth0 access token": (
        {"audience": API, "name_claim": f"{API}/email", "trusted_clients": ["proxy"]},
        {"iss": AUTH0, "aud": [API, f"{AUTH0}userinfo"], "sub": "auth0|1", f"{API}/email": ANN},
        [({"azp": "proxy"}, READER), ({"client_id": "proxy"}, READER),
         ({"azp": "wiki"}, FOREIGN), ({"client_id": "wiki"}, FOREIGN),
         ({"azp": "proxy", f"{API}/email_verified": False}, UNVERIFIED)],
    ),
    "Google IAP": (
        {"audience": BACKEND, "header": "X-Goog-IAP-JWT-Assertion"},
        {**IAP, "sub": "accounts.google.com:1", "email": ANN, "hd": "example.com"},
        [({}, READER), ({"aud": f"{BACKEND}0"}, OTHER_AUDIENCE)],
    ),
    "Google IAP external identity": (
        {"audience": BACKEND, "header": "X-Goog-IAP-JWT-Assertion"},
        {**IAP, "email": f"securetoken.google.com/shop:{ANN}"},
        [({"gcip": GCIP | {"email_verified": True}}, READER),
         ({"gcip": GCIP}, UNVERIFIED), ({"gcip": json.dumps(GCIP)}, UNVERIFIED)],
    ),
    "Cloudflare Access": (
        {"audience": "32ea" * 16, "header": "Cf-Access-Jwt-Assertion"},
        {"iss": "https://example.cloudflareaccess.com", "aud": ["32ea" * 16], "type": "app",
         "email": ANN, "country": "US"},
        [({}, READER), ({"email": None, "sub": "", "common_name": "e367.access"}, UNNAMED)],
    ),
}  # fmt: skip
"""The settings, a token's claims, and changes to those claims with the expected response."""


@pytest.mark.parametrize("provider", PROVIDERS)
@virtual
async def test_documented_tokens_get_the_right_access(tmp_path, provider):
    settings, claims, cases = PROVIDERS[provider]
    kind, algorithm = ("P-256", "ES256") if "IAP" in provider else ("RSA-2048", "RS256")
    nodes = await start(tmp_path, [jwk(kind)], issuer=claims["iss"], **settings)
    for changes, (status, text) in cases:
        token, headers = signed(claims | changes, kind, algorithm), {}
        if "header" in settings:
            token, headers = None, {settings["header"].lower(): token}
        reply = await nodes.ask(token, "GET", "/v1/apikeys", **headers)
        assert (reply.status, text in str(reply.body)) == (status, True), (changes, reply.body)


async def ask_as_admin(nodes, kind, algorithm):
    return await nodes.ask(signed(Provider().claims("admin"), kind, algorithm), "GET", "/v1/jobs")


ALGORITHMS = {
    "RSA-2048": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    "P-256": ("ES256",),
    "P-384": ("ES384",),
    "P-521": ("ES512",),
    "Ed25519": ("EdDSA", "Ed25519"),
    "Ed448": ("EdDSA", "Ed448"),
}


@virtual
async def test_key_without_alg_verifies_every_algorithm_of_its_type(tmp_path):
    nodes = await start(tmp_path, [jwk(kind) for kind in ALGORITHMS])
    pairs = [(kind, algorithm) for kind in ALGORITHMS for algorithm in ALGORITHMS[kind]]
    assert [pair for pair in pairs if (await ask_as_admin(nodes, *pair)).status != 200] == []


@pytest.mark.parametrize(
    "purpose", [{"alg": "PS256"}, {"alg": "RSA-OAEP"}, {"use": "enc"}, {"key_ops": ["encrypt"]}]
)
@virtual
async def test_key_is_used_only_for_its_stated_purpose(tmp_path, purpose):
    nodes = await start(tmp_path, [jwk("RSA-2048", **purpose), jwk("P-256", use="sig")])
    assert (await ask_as_admin(nodes, "RSA-2048", "RS256")).status == 401
    assert (await ask_as_admin(nodes, "P-256", "ES256")).status == 200


@pytest.mark.filterwarnings("ignore:The RSA key is")
@virtual
async def test_short_rsa_key_verifies_nothing(tmp_path):
    nodes = await start(tmp_path, [jwk("RSA-1024"), jwk("RSA-2048")])
    reply = await ask_as_admin(nodes, "RSA-1024", "RS256")
    assert reply.status == 401
    assert "2048 bits" in reply.body["detail"]
    assert (await ask_as_admin(nodes, "RSA-2048", "RS256")).status == 200
    (tmp_path / "keys.json").write_text(json.dumps({"keys": [jwk("RSA-1024")]}))
    (keys := nodes.nodes["a"].signing_keys).reload()
    assert "2048 bits" in keys.error.detail


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@virtual
async def test_key_file_that_was_saved_on_windows_is_read(tmp_path, encoding):
    nodes = await start(tmp_path, [jwk("P-256")], encoding)
    assert (await ask_as_admin(nodes, "P-256", "ES256")).status == 200


@virtual
async def test_unverified_address_as_a_user_name_gets_no_grant_by_name(tmp_path):
    nodes = await start(tmp_path, [jwk("P-256")], name_claim="sub")
    claims = {"iss": "https://id.example.com", "aud": "timeball", "sub": ANN, "email": ANN}
    token = signed(claims | {"email_verified": False}, "P-256", "ES256")
    assert (await nodes.ask(token, "GET", "/v1/jobs")).status == 403


@virtual
async def test_damaged_and_weak_keys_are_reported_beside_a_good_one(tmp_path):
    others = [jwk("RSA-1024", use="enc"), {"kty": "AKP"}, {"kty": "OKP", "crv": "X25519"}]
    bad = [jwk("P-384", kid="cut", x="AAAA"), jwk("RSA-1024", kid="weak")]
    nodes = await start(tmp_path, [jwk("P-256"), *others, *bad])
    assert (await ask_as_admin(nodes, "P-256", "ES256")).status == 200
    ((_, _, text),) = nodes.nodes["a"].signing_keys.problems()
    assert "key 'cut' is malformed; key 'weak' has fewer than 2048 bits" in text
    assert text.count("key '") == 2
