"""TLS on the HTTP port, and the checks of browser requests."""

from mutants.mutant import Mutant

TLS = "cluster/http/tls.py::TlsLayer"
ORIGINS = "cluster/api/auth/origins.py"
OTHER_ORIGIN = ["test_a_request_from_another_origin_is_rejected_before_its_handler"]

RULES = (
    Mutant(
        "plain-http-on-a-tls-port",
        "A port that requires TLS handles no plain request.",
        f"{TLS}._receive_plain",
        "if not self._tls.accepts_plain:",
        "if False:",
        ["test_plain_http_request_to_a_tls_port_gets_400_with_a_hint"],
    ),
    Mutant(
        "endless-tls-handshake",
        "A handshake has a deadline.",
        f"{TLS}.data_received",
        "HANDSHAKE_DEADLINE_S",
        "3600",
        ["test_slow_tls_handshake_is_cut_off_and_a_finished_one_is_not"],
    ),
    Mutant(
        "response-crosses-close-notify",
        "A response that is written after the client sent close_notify is undelivered.",
        f"{TLS}._decrypt",
        "preceded or ",
        "",
        ["test_tls_response_racing_with_a_client_close_is_reported_undelivered"],
    ),
    Mutant(
        "close-notify-before-the-response-arrives",
        "A response that had not arrived when the client sent close_notify is undelivered.",
        f"{TLS}._decrypt",
        " or self._unacknowledged_bytes()",
        "",
        ["test_tls_close_notify_during_a_response_marks_it_undelivered"],
    ),
    Mutant(
        "close-notify-provokes-a-reset",
        "The reset that the server's own close_notify provokes releases no lease.",
        f"{TLS}.close",
        "self._connection.stop_watching()",
        "pass",
        ["test_tls_response_that_was_read_is_never_reported_undelivered"],
    ),
    Mutant(
        "close-notify-follows-a-watched-response",
        "No close_notify follows a response with leases, because a client may leave it unread.",
        f"{TLS}.write_eof",
        "if not self._watching:",
        "if True:",
        ["test_tls_response_that_was_read_is_never_reported_undelivered"],
    ),
    Mutant(
        "leader-is-not-verified",
        "A follower forwards only to a leader whose certificate is valid for its host.",
        "cluster/api/pipeline/forwarder.py::Forwarder._send",
        "True if self._tls_context is None else self._tls_context()",
        "False",
        ["test_nothing_is_forwarded_to_a_leader_with_the_wrong_certificate"],
    ),
    Mutant(
        "form-post-from-another-origin",
        "A request with another Origin is rejected.",
        "cluster/api/pipeline/app.py::ApiApplication.check_origin",
        '"origin" in headers or ',
        "",
        OTHER_ORIGIN,
    ),
    Mutant(
        "response-embedded-by-another-site",
        "A cross-site request without an Origin is rejected unless it follows a link.",
        f"{ORIGINS}::OriginPolicy.check",
        "and not followed",
        "and False",
        OTHER_ORIGIN,
    ),
    Mutant(
        "any-page-is-the-web-ui",
        "Only a page that can set a header passes for the web UI behind a proxy.",
        f"{ORIGINS}::_is_own_page",
        'get("timeball-page-origin") ==',
        'get("origin") ==',
        ["test_cross_origin_requests_behind_a_proxy_are_still_rejected"],
    ),
    Mutant(
        "rebound-host-name",
        "With allowed_hosts, any other host name is rejected.",
        "cluster/api/pipeline/app.py::ApiApplication.check_origin",
        " or self._checks_host",
        "",
        ["test_allowed_hosts_rejects_a_dns_rebinding_host_name"],
    ),
)
