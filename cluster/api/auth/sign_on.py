"""Recognises a person by the signed token that a single sign-on proxy adds to their requests.

Only the token's signature is trusted, never the sender or another header. A follower forwards the
token, and the leader verifies it again. Each token is verified once per set of signing keys.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple

import jwt
import msgspec

from timeball.client.errors import PermissionDenied, Unauthenticated
from timeball.client.messages import clip
from timeball.cluster.api.auth.origins import is_from_own_page
from timeball.cluster.api.auth.people import Person
from timeball.cluster.api.auth.permissions import Permission
from timeball.cluster.api.auth.signing_keys import MIN_RSA_BITS, SigningKey, SigningKeys
from timeball.cluster.api.encoding.handler_results import AUTHORIZATION
from timeball.cluster.config.schema import Grant, SingleSignOn
from timeball.cluster.http.messages import Request

MAX_CACHED_TOKENS = 1_000
MAX_NAME_CHARS = 254
CLOCK_SKEW_S = 60
"""How far the issuer's clock may be ahead. Expiry has no such allowance."""
_CLIENT_CLAIMS = ("azp", "client_id", "appid", "cid")
"""Where OpenID Connect, RFC 9068, Entra v1 and Okta name the client that received a token."""
_VERIFIED_CLAIMS = ("email_verified", "xms_edov", "gcip.email_verified")
"""Where OpenID Connect, Entra and Google IAP say whether the person owns their email address."""
_ENTRA = re.compile(
    r"https://(sts\.(windows\.net|chinacloudapi\.cn)|[\w-]+\.ciamlogin\.com"
    r"|login\.(partner\.)?microsoftonline\.(com|us|cn))/"
)
"""Entra's issuers. A person there can have any address, and a token need not say who owns it."""
_UNCONFIRMED = (
    "The sign-on token does not say that its email address is verified, so grants by people do not"
    " apply: add the optional claim xms_edov to the application in Entra, or use groups"
)
_OVERAGE = (
    "The sign-on token lists no groups, because there are too many (Entra's group overage, above"
    " 200): have the issuer send only the groups assigned to this application, or use app roles"
)
_UNVERIFIED = "has an email address that is not verified ({}): verify it with the issuer"
_MISMATCH = "sign in through this cluster's proxy, or correct auth.sso.{}"


class _Validity(msgspec.Struct):
    exp: float
    nbf: float = 0


class _Session(NamedTuple):
    """The facts of a token whose signature, issuer, audience and client are right."""

    name: str
    grants: tuple[Grant, ...]
    hint: str
    """Why the person may lack a grant that they expect."""
    validity: _Validity
    verified_with: tuple[SigningKey, ...]


class SignOn:
    """Verifies tokens, and maps their groups to grants."""

    def __init__(self, sso: SingleSignOn, keys: SigningKeys, now_ms: Callable[[], int]) -> None:
        self._sso = sso
        self._keys = keys
        self._now_ms = now_ms
        self._sessions: dict[bytes, _Session] = {}
        """By the token's digest."""

    def adopt_token(self, request: Request) -> None:
        """Copy the proxy's token to `Authorization`, which nodes forward, unless that is in use."""
        if token := request.headers.get(self._sso.header.lower()):
            request.headers.setdefault(AUTHORIZATION, f"Bearer {token.removeprefix('Bearer ')}")

    def person(self, token: str, permission: Permission, request: Request) -> Person:
        """Return who sent a request. Raises Unauthenticated or PermissionDenied."""
        session = self._valid_session(token)
        # The proxy adds the token to any request with its cookie, even one that another site makes
        # the browser send. The origin policy is not enough, since it admits configured origins.
        if not is_from_own_page(request):
            raise PermissionDenied(
                "a signed-in browser may send requests only from this cluster's own pages, and the"
                " proxy must pass on its Origin header; other pages need an API key"
            )
        revalidate = partial(self._revalidate, token)
        try:
            return Person(session.name, session.grants, permission, revalidate)
        except PermissionDenied as error:
            if session.hint:
                raise PermissionDenied(f"{error.detail}. {session.hint}") from None
            raise

    def _revalidate(self, token: str) -> None:
        self._valid_session(token)

    def _valid_session(self, token: str) -> _Session:
        digest = sha256(token.encode()).digest()
        session = self._sessions.get(digest)
        # A new tuple means that the key file has changed, and may have lost this token's key.
        if session is None or session.verified_with is not self._keys.current:
            session = self._verify(token)
            if len(self._sessions) >= MAX_CACHED_TOKENS:
                self._sessions.clear()
            self._sessions[digest] = session
        # The times are checked here and not by PyJWT, because a cached token must expire too.
        now_s = self._now_ms() / 1000
        if not now_s < session.validity.exp:
            raise _refused("has expired: sign in again")
        if session.validity.nbf > now_s + CLOCK_SKEW_S:
            raise _refused("is not valid yet: check the clocks of this node and of the issuer")
        return session

    def _verify(self, token: str) -> _Session:
        sso = self._sso
        keys = self._keys.current
        try:
            claims = self._decode(token, keys)
            validity = msgspec.convert(claims, _Validity)
        except jwt.InvalidAudienceError:
            raise _refused("is for another audience: " + _MISMATCH.format("audience")) from None
        except jwt.InvalidIssuerError:
            raise _refused("is from another issuer: " + _MISMATCH.format("issuer")) from None
        except (jwt.PyJWTError, msgspec.ValidationError) as error:
            remedy = "sign in again, or check that the proxy passes on the issuer's ID token"
            raise _refused(f"is invalid ({clip(str(error), 200)}): {remedy}") from None
        _check_client(claims, sso)
        name = _claim(claims, sso.name_claim)
        if not (isinstance(name, str) and 0 < len(name) <= MAX_NAME_CHARS and name.isprintable()):
            raise _refused(f"has no name in its claim {sso.name_claim!r}: set auth.sso.name_claim")
        names = ["*", _lower_ascii(name)]
        hint = _OVERAGE if _has_overage(claims, sso.groups_claim) else ""
        # An unverified address may be another person's, and must not bring that person's grants.
        is_email_claim = sso.name_claim.lower().endswith(("mail", "emailaddress"))
        is_address = is_email_claim or name.lower() == str(claims.get("email")).lower()
        claim = _unverified_claim(claims, sso.name_claim)
        if claim and is_email_claim:
            raise _refused(_UNVERIFIED.format(claim))
        if is_address and (claim or is_unconfirmed_by_entra(claims, sso)):
            # A directory's users are often unverified, so their groups still count.
            names = ["*"]
            why = f"The sign-on token {_UNVERIFIED.format(claim)}" if claim else _UNCONFIRMED
            hint = f"{hint}. {why}" if hint else why
        groups = _as_list(_claim(claims, sso.groups_claim))
        grants = tuple(
            grant
            for grant in sso.grants
            if any(group in groups for group in grant.groups)
            or any(not _spellings(person).isdisjoint(names) for person in grant.people)
        )
        return _Session(name, grants, hint, validity, keys)

    def _decode(self, token: str, keys: tuple[SigningKey, ...]) -> dict[str, Any]:
        """The key decides the algorithm, not the token. The caller checks the times."""
        key_id = jwt.get_unverified_header(token).get("kid")
        # `kid` is optional in tokens and in keys. It is only a hint: the signature decides.
        candidates = [one for one in keys if key_id is None or one.key_id in (None, key_id)]
        for key in [bound for one in candidates for bound in one.bound]:
            with suppress(jwt.InvalidSignatureError, jwt.InvalidAlgorithmError):
                return jwt.decode(
                    token,
                    key,
                    issuer=self._sso.issuer,
                    audience=self._sso.audience,
                    options={"verify_exp": False, "verify_nbf": False, "verify_iat": False},
                )
        raise _refused(
            "is not signed by a key in auth.sso.keys_file; if the issuer has a new key, update"
            f" that file on every node (RSA keys of fewer than {MIN_RSA_BITS} bits are ignored)"
        )


def _check_client(claims: dict[str, Any], sso: SingleSignOn) -> None:
    """Refuse a token that another application received (OpenID Connect Core, 3.1.3.7).

    The audience does not prove that: Keycloak adds every client in which the person has a role.
    A token that names no client may have been issued to any of its audiences.
    """
    for claim in [name for name in _CLIENT_CLAIMS if claims.get(name) is not None] or ["aud"]:
        for client in _as_list(claims[claim]):
            if client not in (sso.audience, *sso.trusted_clients):
                raise _refused(
                    f"was issued to another application ({claim} {clip(repr(client), 200)}): sign"
                    " in through this cluster's proxy, or add it to auth.sso.trusted_clients"
                )


def _unverified_claim(claims: dict[str, Any], name_claim: str) -> str | None:
    """Return the claim in which the issuer marks the email address as not verified, if any."""
    for claim in (*_VERIFIED_CLAIMS, f"{name_claim}_verified"):
        verified = _claim(claims, claim)
        # Many issuers omit the claim, and some send it as text.
        if verified is not None and str(verified).lower() not in ("true", "1"):
            return claim
    return None


def is_unconfirmed_by_entra(claims: dict[str, Any], sso: SingleSignOn) -> bool:
    """Return whether a token of Entra leaves it open who owns its address."""
    if not _ENTRA.match(sso.issuer) or sso.name_claim == "upn":  # a UPN's domain is verified
        return False
    return all(_claim(claims, claim) is None for claim in _VERIFIED_CLAIMS)


def _has_overage(claims: dict[str, Any], groups_claim: str) -> bool:
    """Return whether the issuer left out the groups, and expects the application to fetch them."""
    markers = ("hasgroups", f"_claim_names.{groups_claim}")
    return not _claim(claims, groups_claim) and any(_claim(claims, name) for name in markers)


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _claim(claims: dict[str, Any], name: str) -> Any:
    """Return the claim with this name, or else the nested one with this dotted path, or None."""
    found: Any = claims
    for part in [name] if name in claims else name.split("."):
        if isinstance(found, str) and name.startswith("gcip."):  # Google IAP may nest it as text
            with suppress(msgspec.DecodeError):
                found = msgspec.json.decode(found)
        found = found.get(part) if isinstance(found, dict) else None
    return found


def _lower_ascii(name: str) -> str:
    """`str.lower` would turn the Kelvin sign into `k`, and so one person into another."""
    return name.encode().lower().decode()


def _spellings(person: str) -> set[str]:
    """Return the token names, after `_lower_ascii`, that a grant's name stands for."""
    lowered = "".join(one.lower() if one.lower().upper() == one else one for one in person)
    return {_lower_ascii(person), lowered}


def _refused(why: str) -> Unauthenticated:
    return Unauthenticated(f"the sign-on token {why}")
