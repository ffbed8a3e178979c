"""Rules by which a `run.transaction` happens once, and its task knows whether it has."""

from mutants.mutant import Mutant

METHODS = "client/durable/methods"
CALL = f"{METHODS}/transactions/call.py::TransactionCall"
ROW = f"{METHODS}/transactions/rows.py::Row"
RUNNER = f"{METHODS}/call_runner.py::CallRunner"
CANCELLED = "test_other_branch_waits_for_the_outcome_of_a_cancelled_transaction"

RULES = (
    Mutant(
        "transaction-finds-the-row-of-another-test",
        "Test clusters that use one database have different keys.",
        f"{CALL}._row",
        "prefix + ",
        "",
        ["test_immediate_clusters_that_share_a_database_each_commit"],
    ),
    Mutant(
        "transaction-error-is-believed",
        "After an error, the row says whether a transaction has committed.",
        f"{CALL}.create",
        "self._context.is_interrupted or",
        "True or",
        ["test_commit_whose_reply_is_lost_returns_its_value"],
    ),
    Mutant(
        "transaction-doubt-can-be-caught",
        "A task does not go on from a transaction whose outcome is unknown.",
        f"{CALL}.resolve",
        "run.fail(doubt)",
        "fields = None",
        ["test_unknown_outcome_of_a_transaction_cannot_be_caught"],
    ),
    Mutant(
        "transaction-ignores-its-token",
        "An older lease cannot commit a transaction that has failed in a newer one.",
        f"{ROW}.take",
        "self.token,",
        "2**62,",
        ["test_older_lease_cannot_commit_what_a_newer_one_has_declined"],
    ),
    Mutant(
        "transaction-ignores-its-arguments",
        "A committed value goes only to the call that has computed it.",
        f"{ROW}.take",
        "call_hash != self.call_hash",
        "False",
        ["test_committed_value_goes_to_no_call_with_other_arguments"],
    ),
    Mutant(
        "transaction-commits-when-abandoned",
        "A cancelled call does not begin its commit.",
        f"{CALL}._raise_if_stopped",
        "self._is_abandoned",
        "False",
        [CANCELLED],
    ),
    Mutant(
        "transaction-interruption-is-believed",
        "An interrupted transaction that has committed returns its value.",
        f"{RUNNER}.perform",
        "self._may_run(call)",
        "False",
        ["test_interrupted_retry_finds_the_earlier_commit"],
    ),
    Mutant(
        "transaction-is-overtaken",
        "No branch goes on from an interruption before the transaction's outcome is known.",
        f"{RUNNER}._settle",
        "self.transactions.unfinished",
        "False",
        [CANCELLED],
    ),
    Mutant(
        "transaction-is-resolved-in-a-dry-replay",
        "A dry replay never connects to the database of a transaction.",
        f"{RUNNER}._may_run",
        " or self._writer.is_dry",
        "",
        ["test_deploy_check_never_connects_for_a_transaction"],
    ),
    Mutant(
        "transaction-commits-too-large-a-value",
        "A value that cannot be stored is rolled back.",
        "client/durable/methods/transactions/sizes.py::check_room",
        "not await has_store()",
        "False",
        ["test_value_that_cannot_be_stored_is_rolled_back"],
    ),
)
