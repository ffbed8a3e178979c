"""Which peers a node admits, by their secret or certificate."""

from mutants.mutant import Mutant

HANDSHAKE = "cluster/raft/transport/handshake.py"
TRANSPORT = "cluster/raft/transport/tcp.py"
CONNECTION = "cluster/raft/transport/connection.py::PeerConnection"
CREDENTIALS = "cluster/tls/credentials.py"
IDENTITY = "cluster/tls/identity.py::identity_mismatch"
INVALID_FILES = "test_invalid_tls_files_prevent_a_start_and_never_replace_valid_ones"

RULES = (
    Mutant(
        "proofs-are-not-checked",
        "A peer must prove that it knows the cluster's secret (F5).",
        f"{HANDSHAKE}::Transcript.check",
        "if not hmac.compare_digest(self.proof(role).mac, proof.mac):",
        "if False:",
        [
            "test_reflected_handshake_proof_is_rejected",
            "test_handshake_proof_covers_every_field_of_the_hello",
        ],
    ),
    Mutant(
        "strangers-may-say-who-they-are",
        "Only a peer whose name is in the member list is admitted (F5).",
        f"{TRANSPORT}::TcpNetwork.check_hello",
        "if hello.receiver != self.name or not self._may_be_member(hello):",
        "if False:",
        ["test_invalid_hello_is_disconnected_at_once_without_a_challenge"],
    ),
    Mutant(
        "strangers-may-fill-memory",
        "An unauthenticated peer may not announce a long frame (F5).",
        f"{CONNECTION}._take_frames",
        "if length > (limit if self.peer is not None else MAX_HANDSHAKE_FRAME):",
        "if length > limit:",
        ["test_invalid_hello_is_disconnected_at_once_without_a_challenge"],
    ),
    Mutant(
        "crowd-keeps-members-out",
        "Idle unauthenticated connections do not lock out a member.",
        f"{TRANSPORT}::TcpNetwork.admit",
        "                waiting[0].abort()\n"
        "                del self._unauthenticated[waiting[0]]\n",
        "                return False\n",
        ["test_idle_unauthenticated_connections_do_not_lock_out_a_member"],
    ),
    Mutant(
        "strangers-without-number",
        "The number of unauthenticated connections is bounded.",
        f"{TRANSPORT}::TcpNetwork.admit",
        "if len(waiting) >= self.settings.max_unauthenticated:",
        "if False:",
        ["test_oldest_unauthenticated_connections_are_closed_beyond_the_limit"],
    ),
    Mutant(
        "frames-are-not-checked",
        "A forged, replayed or corrupted frame closes the connection (F5).",
        f"{CONNECTION}._on_frame",
        "if not secrets.compare_digest(self._receive_mac.next(body), content[:MAC_BYTES]):",
        "if False:",
        ["test_forged_replayed_or_corrupted_frame_closes_the_connection"],
    ),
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
    Mutant(
        "unset-variable-is-empty",
        "A variable that is unset or empty, and has no default, is an error.",
        "cluster/config/environment.py::Expander._replacement",
        'not value and reference["default"] is None',
        "False",
        ["test_environment_variable_without_a_usable_value_is_an_error"],
    ),
)
