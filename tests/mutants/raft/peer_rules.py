"""Mutants of peer authentication and of the limits on unauthenticated connections."""

from mutants.mutant import Mutant

HANDSHAKE = "cluster/raft/transport/handshake.py"
CONNECTION = "cluster/raft/transport/connection.py::PeerConnection"
TRANSPORT = "cluster/raft/transport/tcp.py"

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
)
