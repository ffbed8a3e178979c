"""Rules of the agent integrations: each call gets its own stored result, and is paid for once."""

from mutants.mutant import Mutant

CALLS = "client/agents/calls.py"
LANGGRAPH = "client/agents/langgraph.py"
RUNS = "client/agents/runs.py"
OPENAI = "client/agents/openai_agents.py"

RULES = (
    Mutant(
        "agent-takes-the-answers-to-another-prompt",
        "A replay whose runs have shifted fails.",
        f"{RUNS}::_comparing",
        "if is_repeat",
        "if False",
        ["test_a_replay_with_other_prompts_does_not_pass_silently"],
    ),
    Mutant(
        "agent-hook-repeats-its-effect",
        "A checkpointed hook runs once.",
        f"{CALLS}::checkpointed",
        "await checkpoint(name, functools.partial(function, *args, **kwargs))",
        "await function(*args, **kwargs)",
        ["test_hooks_guardrails_and_event_handlers_have_their_effects_once"],
    ),
    Mutant(
        "agent-retries-a-rejected-request",
        "A request that cannot succeed is not sent again.",
        "client/agents/retries.py::is_permanent",
        "400 <= status < 500",
        "False",
        ["test_only_an_error_that_can_pass_is_retried"],
    ),
    Mutant(
        "openai-handoff-is-not-durable",
        "The target of a handoff makes checkpoints too.",
        f"{OPENAI}::_durable_handoff",
        "replace(handoff, on_invoke_handoff=invoke)",
        "handoff",
        ["test_the_targets_of_handoffs_are_durable_and_keep_structured_output"],
    ),
    Mutant(
        "openai-session-gets-items-twice",
        "A replay adds nothing to a session.",
        f"{OPENAI}::_Session.add_items",
        "self._change(",
        "self._call(",
        ["test_a_session_gets_each_item_once_and_is_stored_in_proportion"],
    ),
    Mutant(
        "graph-runs-with-a-checkpointer",
        "A graph that would skip nodes in a replay is refused.",
        f"{LANGGRAPH}::_refuse_own_persistence",
        "has_saver or graph.cache is not None",
        "False",
        ["test_a_graph_that_would_skip_nodes_is_refused"],
    ),
    Mutant(
        "graph-calls-a-model-in-each-replay",
        "A model or a tool outside any checkpoint is refused.",
        f"{LANGGRAPH}::_Guard._refuse",
        "calls.durable_run() is not None",
        "False",
        ["test_a_call_that_is_not_durable_is_refused_even_if_caught"],
    ),
    Mutant(
        "node-takes-the-answer-to-another-prompt",
        "A replay whose model calls have shifted within a node fails.",
        "client/agents/langgraph_models.py::_Request.load",
        "self._is_one_of_several and",
        "False and",
        ["test_a_node_cannot_swallow_a_mismatch"],
    ),
    Mutant(
        "agent-takes-the-answer-to-another-question",
        "A stored answer goes only to the question that it answered.",
        "client/agents/questions.py::ModelCall.answer_in",
        "if found",
        "if False",
        ["test_an_incompatible_deploy_fails_before_any_effect"],
    ),
    Mutant(
        "agent-replaces-another",
        "An agent with a new name does not get the approval of the old one.",
        "client/agents/questions.py::ModelCall.before_request",
        "self._agent.check_not_inserted()",
        "pass",
        ["test_an_agent_is_not_replaced_after_an_earlier_wait"],
    ),
    Mutant(
        "agent-asks-again-after-its-end",
        "A run that has ended makes no new call.",
        f"{RUNS}::AgentRun.check_new_call",
        "if self._has_ended",
        "if False",
        ["test_another_validator_does_not_change_the_approved_result"],
    ),
    Mutant(
        "agent-ends-at-an-earlier-answer",
        "A replay of a run uses all its stored answers.",
        f"{RUNS}::AgentRun.finish",
        "self._unreached()",
        "()",
        ["test_another_validator_does_not_change_the_approved_result"],
    ),
    Mutant(
        "agent-leaves-out-a-tool-call",
        "A replay makes each stored call of a tool.",
        f"{RUNS}::ScopeRecord.check_tools",
        "set(stored) <= set(unreached)",
        "False",
        ["test_a_waiting_tool_that_now_rejects_its_arguments_is_a_mismatch"],
    ),
    Mutant(
        "agent-repeats-its-output-function",
        "An output function runs once.",
        "client/agents/output_functions.py::run_once",
        "record.has(numbered)",
        "False",
        ["test_an_output_function_runs_once_for_each_answer"],
    ),
)
