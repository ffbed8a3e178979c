"""Which certificates admit a peer, and which files a node switches to."""

from mutants.mutant import Mutant

CREDENTIALS = "cluster/tls/credentials.py"
CONNECTION = "cluster/raft/transport/connection.py::PeerConnection"
IDENTITY = "cluster/tls/identity.py::identity_mismatch"
INVALID_FILES = "test_invalid_tls_files_prevent_a_start_and_never_replace_valid_ones"

RULES = (
    Mutant(
        "foreign-certificates-are-accepted",
        "A peer's certificate must come from a trusted CA.",
        f"{CREDENTIALS}::_raft_context",
        "ssl.CERT_REQUIRED",
        "ssl.CERT_REQUIRED if protocol == ssl.PROTOCOL_TLS_SERVER else ssl.CERT_NONE",
        ["test_a_peer_with_a_foreign_certificate_is_refused"],
    ),
    Mutant(
        "client-certificates-are-optional",
        "A peer that dials must present a certificate.",
        f"{CREDENTIALS}::_raft_context",
        "ssl.CERT_REQUIRED",
        "ssl.CERT_OPTIONAL",
        ["test_a_peer_without_a_certificate_is_refused"],
    ),
    Mutant(
        "dialler-may-claim-any-name",
        "The certificate of a peer that dials must belong to the node that it claims to be.",
        f"{CONNECTION}._on_tls_hello",
        "tls.check_peer(hello.sender)",
        "pass",
        ["test_a_peer_with_another_nodes_certificate_is_refused"],
    ),
    Mutant(
        "listener-may-be-any-node",
        "The certificate of a dialled peer must belong to the node that was dialled.",
        f"{CONNECTION}._decrypt",
        "tls.check_peer(self._dialled)",
        "pass",
        ["test_a_peer_with_another_nodes_certificate_is_refused"],
    ),
    Mutant(
        "plain-peers-are-always-accepted",
        "Once TLS is required, the shared secret admits no peer.",
        f"{CONNECTION}._choose_protocol",
        "elif tls is not None and not tls.accepts_plain:",
        "elif False:",
        ["test_shared_secret_is_rejected_once_tls_is_required"],
    ),
    Mutant(
        "a-shared-host-identifies-a-node",
        "A certificate that names one node does not identify another on the same host.",
        IDENTITY,
        "if uris:",
        "if expected in uris:",
        [INVALID_FILES],
    ),
    Mutant(
        "any-host-identifies-a-node",
        "A certificate that names no node must list the node's Raft host.",
        IDENTITY,
        "if any(host_name(host) in hosts for host in raft_hosts):",
        "if hosts:",
        [INVALID_FILES],
    ),
    Mutant(
        "certificate-of-a-removed-node-admits-its-successor",
        "When a removed name is added again, its earlier certificate stays refused.",
        "cluster/raft/transport/tcp.py::TcpNetwork.authenticated",
        "if self._rejects(connection):",
        "if False:",
        ["test_certificate_from_before_a_removal_is_refused_when_the_name_returns"],
    ),
    Mutant(
        "files-that-peers-reject-are-loaded",
        "A node does not switch to a certificate that fails a handshake with itself.",
        f"{CREDENTIALS}::load_credentials",
        "_handshake(credentials.raft_client, credentials.raft_server, None)",
        "pass",
        [INVALID_FILES],
    ),
)
