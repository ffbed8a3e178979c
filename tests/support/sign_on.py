"""An identity provider for tests: its keys, its tokens, and OpenID Connect on loopback."""

import json
import random
import time
import uuid
from urllib.parse import urlencode

import jwt
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import ec, rsa

AUDIENCE = "timeball"
GROUPS = {
    "reader@example.com": ["staff"],
    "operator@example.com": ["staff", "billing-on-call"],
    "on-call@example.com": ["billing-on-call"],
    "admin@example.com": ["platform"],
    "guest@example.com": ["visitors"],
    "in-200-groups@example.com": [
        *(str(uuid.UUID(bytes=random.Random(seed).randbytes(16))) for seed in range(199)),
        "platform",
    ],
}
OVERAGE = {
    "groups": None,
    "_claim_names": {"groups": "src1"},
    "_claim_sources": {"src1": {"endpoint": "http://127.0.0.1/getMemberObjects"}},
}
"""What Entra sends instead of more than 200 groups."""
GRANTS = """
[[auth.sso.grants]]
groups = ["staff"]
role = "read"
[[auth.sso.grants]]
groups = ["billing-on-call"]
role = "operate"
queues = ["billing"]
[[auth.sso.grants]]
groups = ["platform"]
role = "admin"
"""


class Provider:
    def __init__(self, issuer="https://id.example.com", algorithm="ES256", key_id="first"):
        self.issuer, self.algorithm, self.key_id = issuer, algorithm, key_id
        self.changes = {}
        """By user: claims that differ in the tokens which `application` issues from now on."""
        if algorithm == "RS256":
            self.key = rsa.generate_private_key(65_537, 2_048)
        else:
            self.key = ec.generate_private_key(ec.SECP256R1())

    def public_key(self):
        key = jwt.get_algorithm_by_name(self.algorithm).to_jwk(self.key.public_key(), as_dict=True)
        return {**key, "kid": self.key_id, "alg": self.algorithm}

    def publish(self, path, *others):
        path.write_text(json.dumps({"keys": [each.public_key() for each in (self, *others)]}))

    def table(self, keys_file, extra="", grants=GRANTS):
        head = f"issuer = '{self.issuer}'\naudience = '{AUDIENCE}'\nkeys_file = '{keys_file}'"
        return f"\n[auth.sso]\n{head}\n{extra}\n{grants}"

    def claims(self, who, /, **changes):
        email = f"{who}@example.com"
        claims = {"iss": self.issuer, "aud": AUDIENCE, "sub": who, "email": email}
        claims |= {"groups": GROUPS.get(email), "exp": int(time.time()) + 10**9, **changes}
        return {name: value for name, value in claims.items() if value is not None}

    def token(self, who, /, **changes):
        claims = self.claims(who, **changes)
        return jwt.encode(
            claims, jwt.Key.load(self.key, self.algorithm), headers={"kid": self.key_id}
        )

    def application(self):
        """Signs in the user that the form names, which is also the code and the refresh token."""
        scopes = {}

        async def discovery(_):
            paths = {"authorization_endpoint": "login", "token_endpoint": "token", "jwks_uri": "k"}
            urls = {name: f"{self.issuer}/{path}" for name, path in paths.items()}
            algorithms = {"id_token_signing_alg_values_supported": [self.algorithm]}
            return web.json_response({"issuer": self.issuer, **urls, **algorithms})

        async def keys(_):
            return web.json_response({"keys": [self.public_key()]})

        async def login(request):
            if request.method == "GET":
                form = '<form method="post"><input name="who" aria-label="User"></form>'
                return web.Response(text=form, content_type="text/html")
            answer = {"code": (await request.post())["who"], "state": request.query["state"]}
            scopes[answer["code"]] = request.query["scope"].split()
            raise web.HTTPSeeOther(f"{request.query['redirect_uri']}?{urlencode(answer)}")

        async def token(request):
            form = await request.post()
            who = form.get("code") or form["refresh_token"]
            claims = {"exp": int(time.time()) + 3_600, **self.changes.get(who, {})}
            body = {
                "id_token": self.token(who, **claims),
                "access_token": self.token(who, aud="account", **claims),
                "token_type": "Bearer",
            }
            if "offline_access" in scopes[who]:
                body["refresh_token"] = who
            return web.json_response({**body, "expires_in": 3_600})

        application = web.Application()
        application.router.add_get("/.well-known/openid-configuration", discovery)
        application.router.add_get("/k", keys)
        application.router.add_route("*", "/login", login)
        application.router.add_post("/token", token)
        return application
