"""Rules of steps that use named limits: each call is paid for once, in the window that it is in."""

from mutants.mutant import Mutant

ACQUISITIONS = "client/durable/methods/acquisitions.py"
AGENTS = "client/agents/named_limits.py::ModelLimits"

RULES = (
    Mutant(
        "replay-pays-again",
        "An acquisition whose step is stored is not paid for again.",
        f"{ACQUISITIONS}::Acquisitions.renewal_if_last",
        "call.name != self._last and",
        "False and",
        ["test_with_capacity_it_costs_one_write_and_a_replay_does_not_pay"],
    ),
    Mutant(
        "repeated-checkpoint-is-free",
        "A checkpoint that a later lease runs again pays again.",
        f"{ACQUISITIONS}::Acquisitions.note_call",
        'latest if call.kind == "value" else None',
        "None",
        ["test_a_step_that_runs_again_pays_again"],
    ),
    Mutant(
        "repeated-step-is-free",
        "Code after the last acquisition pays again when it runs again.",
        f"{ACQUISITIONS}::Acquisitions.renewal_if_last",
        "call.name != self._last",
        "True",
        ["test_a_step_that_runs_again_pays_again"],
    ),
    Mutant(
        "replay-skips-a-cancelled-renewal",
        "A renewal that has timed out does so in every replay.",
        f"{ACQUISITIONS}::Acquisitions.renewal_if_last",
        " and call.renewal().name not in self._cancelled",
        "",
        ["test_a_renewal_that_has_timed_out_does_so_in_every_replay"],
    ),
    Mutant(
        "retry-runs-without-its-place",
        "The retry of a block has the places of its acquisition.",
        f"{ACQUISITIONS}::_Share.leave",
        "if not has_raised:",
        "if True:",
        ["test_a_place_is_kept_for_a_block_and_for_its_retry"],
    ),
    Mutant(
        "replay-holds-again",
        "A replay does not repeat a hold.",
        f"{ACQUISITIONS}::Acquisitions._hold",
        "self._is_replaying() or ",
        "",
        ["test_a_replay_does_not_hold_again_but_a_new_429_does"],
    ),
    Mutant(
        "step-overtakes-the-line",
        "A new acquisition waits behind the jobs that wait for its key.",
        "cluster/api/endpoints/durable/acquisitions.py::parse_acquire",
        "is_new and services.dispatcher.has_turn(execution, item.name, uses)",
        "is_new",
        ["test_a_cheap_step_does_not_overtake_a_costly_job"],
    ),
    Mutant(
        "large-request-refuses-acquisitions",
        "An acquisition is accepted whatever the size of the other writes in its request.",
        "cluster/api/endpoints/durable/acquisitions.py::parse_acquire",
        "astuple(rest) != astuple(bare)",
        "rest != bare",
        ["test_an_acquisition_may_share_its_request_with_a_large_value"],
    ),
    Mutant(
        "branch-waits-for-the-key-of-another",
        "One key never delays another, also within a task.",
        "client/durable/replay/waits.py::Waits._must_stay",
        "return may_stay and",
        "return False and",
        ["test_a_branch_with_a_paused_key_does_not_delay_that_of_another"],
    ),
    Mutant(
        "interrupted-handler-gets-its-share-back",
        "Only a lease whose handler was never called gives its share back.",
        "client/worker/lease.py::Lease.release",
        "not self.has_called_handler",
        "True",
        ["test_only_a_lease_that_has_not_started_gives_its_share_back"],
    ),
    Mutant(
        "agent-pays-only-its-estimate",
        "An agent settles the tokens that it has used.",
        f"{AGENTS}._real",
        "if tokens else []",
        "if False else []",
        ["test_each_model_call_waits_and_pays_its_real_tokens_once"],
    ),
    Mutant(
        "agent-ignores-a-429",
        "A 429 holds the limits of the model.",
        "client/handlers/service_errors.py::pause_after",
        "status == 429",
        "status == 0",
        ["test_a_429_holds_the_limits_and_its_retry_pays_again"],
    ),
)
