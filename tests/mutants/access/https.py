"""TLS on the HTTP port, and the checks of browser requests."""

from mutants.mutant import Mutant

TLS = "cluster/http/tls.py::TlsLayer"
OTHER_ORIGIN = ["test_a_request_from_another_origin_is_rejected_before_its_handler"]
ORIGINS = "cluster/api/auth/origins.py"
HEADS = "cluster/http/head_cache.py"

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
        "if self._checks_host and",
        "if False and",
        ["test_allowed_hosts_rejects_a_dns_rebinding_host_name"],
    ),
    Mutant(
        "keyless-node-serves-any-host-name",
        "A node without keys on loopback serves only local and listed host names.",
        "cluster/config/settings.py::Settings.allowed_hosts",
        "return listed or ()",
        "return listed",
        ["test_host_names_that_a_node_serves"],
    ),
    Mutant(
        "keyless-file-listens-beyond-loopback",
        "A node without keys serves other machines only if its file says so.",
        "cluster/config/loader.py::settings_of",
        "if file.auth is None:",
        "if False:",
        ["test_file_without_keys_is_refused_beyond_loopback_before_the_data_is_touched"],
    ),
    Mutant(
        "headers-within-a-value",
        "The varying value of a cached head cannot hide another header.",
        f"{HEADS}::CachedHead.read",
        " or not _is_plain_value(value)",
        "",
        ["test_head_cache_parses_any_two_consecutive_requests_on_a_connection_correctly"],
    ),
)
