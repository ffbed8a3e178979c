"""Worker instructions: they reach the worker at once and hold until they are cleared."""

from mutants.mutant import Mutant

CLAIMS = "cluster/dispatch/claims/matcher.py"
INSTRUCTIONS = "cluster/state/features/workers.py"
LEASES = "cluster/dispatch/leases/tracker.py"
RETENTION = "cluster/state/apply/retention.py"
FETCHER = "client/worker/fetcher.py"
SESSION = "client/worker/session.py"

RULES = (
    Mutant(
        "instructed-worker-gets-work",
        "A worker that is instructed to stop claiming gets no work.",
        f"{CLAIMS}::ClaimMatcher._is_instructed",
        "return bool(instructions) and request.worker in instructions",
        "return False",
        ["test_instructed_worker_gets_no_work_and_does_not_wait"],
    ),
    Mutant(
        "instruction-leaves-a-claim-waiting",
        "A waiting claim returns when its worker gets an instruction.",
        f"{CLAIMS}::ClaimMatcher.dismiss",
        "name in self._state.instructions",
        "False",
        ["test_waiting_claim_returns_empty_at_once_when_its_worker_is_quieted"],
    ),
    Mutant(
        "instruction-ends-all-claims",
        "Only the claims of the instructed worker return.",
        f"{CLAIMS}::ClaimMatcher.dismiss",
        "self.waiters.of_worker(name)",
        "list(self.waiters)",
        ["test_waiting_claim_returns_empty_at_once_when_its_worker_is_quieted"],
    ),
    Mutant(
        "failed-claim-ignores-an-instruction",
        "A claim whose proposal failed keeps waiting only if its worker has no instruction.",
        f"{CLAIMS}::ClaimMatcher._try_again",
        " or self._is_instructed(waiter.request)",
        "",
        ["test_failed_claim_is_not_retried_after_its_worker_is_quieted"],
    ),
    Mutant(
        "heartbeat-omits-the-instruction",
        "A heartbeat's response carries the worker's instruction.",
        f"{LEASES}::LeaseTracker.heartbeat",
        "if instructions := self._state.instructions:",
        "if False:",
        ["test_heartbeat_carries_the_worker_instruction_and_still_extends_the_lease"],
    ),
    Mutant(
        "instructions-have-no-limit",
        "The number of instructed workers is limited.",
        f"{INSTRUCTIONS}::instruct_worker",
        "len(instructions) >= bounds.max_instructions(store.level)",
        "False",
        ["test_number_of_instructed_workers_is_limited"],
    ),
    Mutant(
        "renewed-instruction-keeps-its-position",
        "A renewed instruction moves to the end of the expiry order.",
        f"{INSTRUCTIONS}::instruct_worker",
        "instructions.pop(name, None)  # the latest comes last",
        "pass",
        ["test_worker_instruction_expires_a_day_after_it_was_last_set"],
    ),
    Mutant(
        "instructions-are-kept-for-ever",
        "A worker instruction expires after a day.",
        f"{RETENTION}::trim",
        "if store.instructions:",
        "if False:",
        ["test_worker_instruction_expires_a_day_after_it_was_last_set"],
    ),
    Mutant(
        "instructions-are-forgotten-early",
        "A worker instruction is kept for a day.",
        f"{RETENTION}::_trim_instructions",
        "if instructions[worker][1] > newest_gone_ms:",
        "if False:",
        ["test_worker_instruction_expires_a_day_after_it_was_last_set"],
    ),
    Mutant(
        "quiet-worker-polls-constantly",
        "A worker that is instructed to stop claiming polls rarely.",
        f"{FETCHER}::Fetcher._accept",
        "if claimed.instruction is not None:",
        "if False:",
        ["test_quiet_worker_polls_rarely_and_claims_again_when_resumed"],
    ),
    Mutant(
        "a-terminated-worker-stays",
        "A worker that is instructed to terminate drains and exits.",
        f"{SESSION}::Session._instructed",
        'if instruction == "terminate" and not self.stopping:',
        "if False:",
        ["test_terminate_instruction_drains_the_worker_and_returns"],
    ),
)
