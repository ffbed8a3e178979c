"""What workers are told: it holds until it is taken back, and reaches them at once."""

from mutants.mutant import Mutant

CLAIMS = "cluster/dispatch/claims/matcher.py"
INSTRUCTIONS = "cluster/state/apply/workers.py"
LEASES = "cluster/dispatch/leases/tracker.py"
RETENTION = "cluster/state/apply/retention.py"
FETCHER = "client/worker/fetcher.py"
SESSION = "client/worker/session.py"

RULES = (
    Mutant(
        "a-told-worker-gets-work",
        "A worker that is told to claim no more gets nothing.",
        f"{CLAIMS}::ClaimMatcher._is_instructed",
        "return bool(instructions) and request.worker in instructions",
        "return False",
        ["test_instructed_worker_gets_no_work_and_does_not_wait"],
    ),
    Mutant(
        "an-idle-worker-is-not-told",
        "A waiting claim is answered when its worker is told something.",
        f"{CLAIMS}::ClaimMatcher.dismiss",
        "name in self._state.instructions",
        "False",
        ["test_waiting_claim_returns_empty_at_once_when_its_worker_is_quieted"],
    ),
    Mutant(
        "all-idle-workers-are-told",
        "Only the claims of the worker that is told something are answered.",
        f"{CLAIMS}::ClaimMatcher.dismiss",
        "self._waiters.of_worker(name)",
        "list(self._waiters)",
        ["test_waiting_claim_returns_empty_at_once_when_its_worker_is_quieted"],
    ),
    Mutant(
        "a-claim-waits-on-unheard",
        "A claim whose grant came to nothing waits on only if its worker is told nothing.",
        f"{CLAIMS}::ClaimMatcher._try_again",
        "if waiter.listeners and self._is_instructed(waiter.request):",
        "if False:",
        ["test_failed_claim_is_not_retried_after_its_worker_is_quieted"],
    ),
    Mutant(
        "a-busy-worker-is-not-told",
        "Heartbeats are answered with what the worker of their lease is told.",
        f"{LEASES}::LeaseTracker.heartbeat",
        "if instructions := self._state.instructions:",
        "if False:",
        ["test_heartbeat_carries_the_worker_instruction_and_still_extends_the_lease"],
    ),
    Mutant(
        "instructions-have-no-limit",
        "So many workers are told something.",
        f"{INSTRUCTIONS}::instruct_worker",
        "len(instructions) >= limits.max_instructions(store.level)",
        "False",
        ["test_number_of_instructed_workers_is_limited"],
    ),
    Mutant(
        "a-renewed-instruction-is-forgotten-with-the-first",
        "What is said again is kept from then on, and does not outlive its day behind others.",
        f"{INSTRUCTIONS}::instruct_worker",
        "instructions.pop(name, None)  # the latest comes last",
        "pass",
        ["test_worker_instruction_expires_a_day_after_it_was_last_set"],
    ),
    Mutant(
        "instructions-are-kept-for-ever",
        "What a worker is told is forgotten after a day.",
        f"{RETENTION}::trim",
        "if store.instructions:",
        "if False:",
        ["test_worker_instruction_expires_a_day_after_it_was_last_set"],
    ),
    Mutant(
        "instructions-are-forgotten-early",
        "What a worker is told is kept for a day.",
        f"{RETENTION}::_trim_instructions",
        "if instructions[worker][1] > newest_gone_ms:",
        "if False:",
        ["test_worker_instruction_expires_a_day_after_it_was_last_set"],
    ),
    Mutant(
        "a-quiet-worker-asks-on-and-on",
        "A worker that is told to claim no more asks seldom.",
        f"{FETCHER}::Fetcher._accept",
        "if claimed.instruction is not None:",
        "if False:",
        ["test_quiet_worker_polls_rarely_and_claims_again_when_resumed"],
    ),
    Mutant(
        "a-terminated-worker-stays",
        "A worker that is told to end drains and returns.",
        f"{SESSION}::Session._instructed",
        'if instruction == "terminate" and not self.stopping:',
        "if False:",
        ["test_terminate_instruction_drains_the_worker_and_returns"],
        hangs=True,
    ),
)
