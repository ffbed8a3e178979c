"""Which sign-on tokens a node accepts, and what their groups allow."""

from mutants.mutant import Mutant

MODULE = "cluster/api/auth/sign_on.py"
SIGN_ON = f"{MODULE}::SignOn"
PERSON = "cluster/api/auth/people.py::Person"

TOKENS = ["test_only_a_current_token_of_the_issuer_for_this_audience_is_accepted"]

RULES = (
    Mutant(
        "sign-on-signature-unchecked",
        "A token needs the signature of a key in the file.",
        f"{SIGN_ON}._decode",
        '"verify_iat": False',
        '"verify_signature": False, "verify_aud": True, "verify_iss": True',
        TOKENS,
    ),
    Mutant(
        "sign-on-issuer-unchecked",
        "A token of another issuer is refused.",
        f"{SIGN_ON}._decode",
        "issuer=self._sso.issuer",
        "issuer=None",
        TOKENS,
    ),
    Mutant(
        "sign-on-outlives-token",
        "Long polls and streams end when their token expires.",
        f"{SIGN_ON}._revalidate",
        "self._valid_session(token)",
        "pass",
        ["test_long_polls_and_streams_end_when_the_token_expires"],
    ),
    Mutant(
        "sign-on-outlives-signing-key",
        "A token stops working when its key leaves the file.",
        f"{SIGN_ON}._valid_session",
        " or session.verified_with is not self._keys.current",
        "",
        ["test_signing_keys_are_rotated_and_survive_a_broken_file"],
    ),
    Mutant(
        "sign-on-from-another-site",
        "Not even a configured origin acts through a signed-in browser.",
        f"{SIGN_ON}.person",
        "not is_from_own_page(request)",
        "False",
        ["test_another_site_cannot_act_through_a_signed_in_browser"],
    ),
    Mutant(
        "sign-on-roles-spread",
        "A role holds only in the queues of its own grant.",
        f"{PERSON}._scope_of",
        "not grant.queues for grant in grants",
        "grants and not grant.queues for grant in self.grants",
        ["test_reader_of_all_queues_who_operates_one_operates_only_that_one"],
    ),
    Mutant(
        "sign-on-further-permission-spreads",
        "A further permission must hold in all queues of the request.",
        f"{PERSON}.has",
        "all(map(in_scope(queues), self.scope.patterns))",
        "True",
        ["test_further_permission_of_a_request_must_hold_in_all_its_queues"],
    ),
    Mutant(
        "sign-on-client-unchecked",
        "A token of another application is refused.",
        f"{SIGN_ON}._verify",
        "_check_client(claims, sso)",
        "pass",
        ["test_token_that_was_issued_to_another_application_is_refused"],
    ),
    Mutant(
        "sign-on-further-audience-unchecked",
        "If a token names no client, all its audiences must be trusted.",
        f"{MODULE}::_check_client",
        ' or ["aud"]',
        "",
        ["test_token_that_was_issued_to_another_application_is_refused"],
    ),
    Mutant(
        "sign-on-email-unverified",
        "An address that Entra has not verified names nobody.",
        f"{MODULE}::_unverified_claim",
        "*_VERIFIED_CLAIMS",
        '"email_verified"',
        ["test_documented_tokens_get_the_right_access"],
    ),
    Mutant(
        "sign-on-email-unconfirmed",
        "An address of which Entra does not say that it is verified gets no grant by name.",
        f"{SIGN_ON}._verify",
        "(claim or is_unconfirmed_by_entra(claims, sso))",
        "claim",
        ["test_documented_tokens_get_the_right_access"],
    ),
    Mutant(
        "sign-on-user-name-unverified",
        "A user name that is an unverified address gets no grant by name.",
        f"{SIGN_ON}._verify",
        'names = ["*"]',
        "pass",
        ["test_unverified_address_as_a_user_name_gets_no_grant_by_name"],
    ),
    Mutant(
        "sign-on-weak-key",
        "A short RSA key verifies no token.",
        "cluster/api/auth/signing_keys.py::_signing_key",
        "< MIN_RSA_BITS",
        "< 0",
        ["test_short_rsa_key_verifies_nothing"],
    ),
    Mutant(
        "sign-on-key-algorithm-ignored",
        "A key that states its algorithm is used with no other.",
        "cluster/api/auth/signing_keys.py::_signing_key",
        ' if name == (entry.get("alg") or name)',
        "",
        ["test_key_is_used_only_for_its_stated_purpose"],
    ),
)
