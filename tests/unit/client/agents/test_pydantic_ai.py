"""An agent of Pydantic AI with `Durable`, against a model server whose answers never repeat."""

import asyncio
import json
from collections import Counter
from datetime import timedelta
from functools import partial

import pytest
from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    ModelRetry,
    RequestUsage,
    RunContext,
    ToolDefinition,
    UsageLimitExceeded,
    UsageLimits,
)
from pydantic_ai.capabilities import (
    HandleDeferredToolCalls,
    Hooks,
    ModelFallback,
    RetryOnModelErrors,
)
from pydantic_ai.exceptions import ModelAPIError, ModelHTTPError, ModelRateLimitError, RunTimedOut
from pydantic_ai.messages import FunctionToolCallEvent, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import (
    AbstractToolset,
    DynamicToolset,
    FunctionToolset,
    ToolsetTool,
    WrapperToolset,
)
from pydantic_core import SchemaValidator, core_schema

from support.agents.model_server import Call, Refuse, Say
from support.agents.pydantic_ai_shop import model_at
from timeball.client import Retry, Worker, current_execution, task
from timeball.client.agents import checkpointed, uses_durable_calls
from timeball.client.agents.pydantic_ai import Durable
from timeball.testing import VirtualCluster

HOUR = timedelta(hours=1)


@pytest.fixture
def effects():
    return []


@pytest.fixture
def search(effects):
    def search(query: str) -> str:
        effects.append(query)
        return f"{query} {len(effects)}"

    return search


@uses_durable_calls
async def approve(order: int) -> bool:
    return await current_execution().receive(f"approval {order}", bool)


def agent_of(model, *tools, capabilities=(), **options):
    capabilities = [*capabilities, Durable(stream="tokens")]
    return Agent(model_at(model.url), tools=tools, capabilities=capabilities, **options)


def replayed(agent, **options):
    """Return a task that runs the agent, and then is replayed from the top."""

    async def ask():
        result = await agent.run("Help me.", **options)
        await current_execution().sleep("later", HOUR)
        return result.output

    return ask


def test_a_replay_repeats_no_request_no_tool_and_no_token(jobs, model, search, effects):
    model.script += [Say("Looking.", [Call("search", {"query": "tea"}, "1")]), Say("Found.")]
    assert jobs.run(replayed(agent_of(model, search, name="shop"))) == model.texts[1]
    assert (len(model.requests), effects) == (2, ["tea"])
    assert jobs.text() == "".join(model.texts)
    stored = jobs.checkpoints()
    # Jobs in flight find their checkpoints by these names.
    names = ["shop/prompt", "shop/model", "shop/search f39ef75d/result", "shop/model 2", "later"]
    assert list(stored) == names
    assert stored["shop/model 2"]["parts"][0]["content"] == model.texts[1]
    assert stored[names[2]]["result"] == "tea 1"


async def test_outside_a_task_the_agent_runs_as_before(model, search):
    model.script += [Say("Looking.", [Call("search", {"query": "tea"})]), Say("Found.")]
    assert (await agent_of(model, search).run("Help me.")).output == model.texts[1]
    assert not any(request.get("stream") for request in model.requests)


async def run_plainly(agent):
    return (await agent.run("Help me.")).output


async def run_streaming(agent):
    async with agent.run_stream("Help me.") as result:
        return await result.get_output()


async def run_with_events(agent):
    with current_execution().scope("events", passive=True):  # the agent runs in another task
        async with agent.run_stream_events("Help me.") as events:
            return [event async for event in events][-1].result.output


async def run_by_nodes(agent):
    async with agent.iter("Help me.") as nodes:
        async for _ in nodes:
            pass
    return nodes.result.output


@pytest.mark.parametrize("run", [run_plainly, run_streaming, run_with_events, run_by_nodes])
def test_parallel_approvals_suspend_the_job_and_reach_their_own_calls(jobs, model, search, run):
    calls = [Call("approve", {"order": n}) for n in (1, 2, 3)] + [Call("search", {"query": "a"})]
    model.script += [Say("", calls, exact=True), Say("Done.")]
    agent = agent_of(model, approve, search)

    async def ask():
        return await run(agent)

    assert jobs.start(ask) == "suspended"
    assert jobs.send("approval 3", False) == "suspended"
    assert jobs.send("approval 1", True) == "suspended"
    assert jobs.send("approval 2", False) == "succeeded"
    assert model.tool_results() == ["true", "false", "false", "a 1"]
    assert jobs.finish() == jobs.text() == model.texts[1]


def test_a_plain_task_with_a_plain_tool_suspends(jobs, model, search, effects):
    @uses_durable_calls
    def confirm() -> bool:
        return current_execution().sync.receive("confirmed", bool)

    first = [Call("search", {"query": "a"}), Call("confirm")]
    model.script += [Say("One.", first), Say("Two.", [Call("approve", {"order": 1})]), Say("Done.")]

    def ask():
        with asyncio.Runner() as runner:
            asyncio.set_event_loop(runner.get_loop())
            return agent_of(model, confirm, approve, search).run_sync("Help me.").output

    assert jobs.start(ask) == "suspended"
    assert jobs.send("confirmed", True) == "suspended"
    assert jobs.send("approval 1", False) == "succeeded"
    assert (model.tool_results(), effects) == (["a 1", "true", "false"], ["a"])


def test_the_mark_counts_on_a_method_in_a_renamed_toolset(jobs, model):
    class Desk:
        @uses_durable_calls
        async def wait(self) -> None:
            await current_execution().sleep("nap", HOUR)

    model.script += [Say("Wait.", [Call("desk_wait")]), Say("Done.")]
    desk = FunctionToolset([Desk().wait], id="desk").prefixed("desk")
    assert jobs.run(replayed(agent_of(model, toolsets=[desk]))) == model.texts[1]


def test_a_large_integer_and_half_an_emoji_are_stored(jobs, model):
    def power(exponent: int) -> int:
        return 2**exponent

    model.script += [Say("Let me see.", [Call("power", {"exponent": 80})]), Say("Large \ud83d")]
    assert jobs.run(replayed(agent_of(model, power))) == model.texts[1]
    assert model.tool_results() == [str(2**80)]


def test_an_unmarked_tool_that_waits_is_told_of_the_mark(jobs, model):
    async def wait() -> None:
        await current_execution().sleep("nap", HOUR)

    model.script += [Say("Wait.", [Call("wait")])]
    assert jobs.start(replayed(agent_of(model, wait))) == "dead"
    assert "uses_durable_calls" in str(jobs.cluster.errors[0])


def test_the_frameworks_own_approvals_wait_for_a_message(jobs, model, search, effects):
    tokens = []

    async def hand_out(ctx, requests, token):
        tokens.append(token)

    agent = agent_of(model, capabilities=[HandleDeferredToolCalls(hand_out)])
    agent.tool_plain(requires_approval=True)(search)
    calls = [Call("search", {"query": query}, query) for query in "ab"]
    model.script += [Say("May I?", calls), Say("Done.")]
    assert jobs.start(replayed(agent)) == "suspended"
    jobs.send(tokens[0], {"approvals": {"a": False, "b": True}})
    assert jobs.finish() == model.texts[1]
    assert (len(tokens), effects) == (1, ["b"])


@pytest.mark.parametrize("call_id", ["x" * 600, "$a/b#2", "", "\ud83d\x00"], ids=range(4))
def test_any_id_of_a_tool_call_is_safe_also_if_it_repeats(jobs, search, effects, call_id):
    def respond(messages, _):
        if len(messages) > 5:
            return ModelResponse([TextPart(" ".join(m.parts[0].content for m in messages[2::2]))])
        return ModelResponse([ToolCallPart("search", {"query": "same"}, call_id)])

    agent = Agent(FunctionModel(respond), tools=[search], capabilities=[Durable()])
    assert jobs.run(replayed(agent)) == "same 1 same 2 same 3"
    assert len(effects) == 3


def test_bad_arguments_unknown_tools_and_model_retry_go_back_to_the_model(jobs, model, effects):
    class Answer(BaseModel):
        total: int

    def add(number: int) -> Answer:
        effects.append(number)
        if number < 0:
            raise ModelRetry("Send a positive number.")
        return Answer(total=number)

    calls = [Call("add", "{oops"), Call("n" * 600), *(Call("add", {"number": n}) for n in (-1, 2))]
    results = [Call("final_result", {"total": total}) for total in ("many", 2)]
    model.script += [Say("Next.", [call]) for call in calls + results]
    ask = replayed(agent_of(model, add, output_type=Answer, retries=3))

    async def total():
        return (await ask()).total

    assert jobs.run(total) == 2
    assert (len(model.requests), effects) == (6, [-1, 2])
    assert "Send a positive number." in model.tool_results()[2]


def test_a_usage_limit_counts_replayed_requests_and_is_not_retried(jobs, model):
    model.script += [Say("Again.", [Call("approve", {"order": n})]) for n in range(9)]
    limits = UsageLimits(request_limit=2)
    jobs.start(replayed(agent_of(model, approve), usage_limits=limits))
    jobs.send("approval 0", True)
    assert jobs.send("approval 1", True) == "dead"
    assert [type(error) for error in jobs.cluster.errors] == [UsageLimitExceeded]
    assert len(model.requests) == 2


def test_a_replay_counts_the_usage_of_agents_that_ran_inside_parallel_tools(jobs, model):
    expert, seen = Agent(model_at(model.url)), []

    async def consult(ctx: RunContext) -> str:
        return (await expert.run("Why?", usage=ctx.usage)).output

    async def ask():
        usage = (await agent_of(model, consult).run("Help me.")).usage
        seen.append((usage.requests, usage.tool_calls, usage.input_tokens))
        await current_execution().sleep("later", HOUR)

    model.script += [Say("I will ask.", [Call("consult")] * 3), *[Say("Because.")] * 4]
    jobs.run(ask)
    assert seen == [(5, 3, 50)] * 2


def test_a_failed_tool_is_retried_without_the_calls_before_it(jobs, model, search, effects):
    async def flaky() -> str:
        effects.append("flaky")
        if effects.count("flaky") == 1:
            raise ConnectionError("the service is down")
        return "up"

    model.script += [Say("A.", [Call("search", {"query": "a"})]), Say("B.", [Call("flaky")])]
    model.script += [Say("Done.")]
    assert jobs.run(replayed(agent_of(model, search, flaky))) == model.texts[2]
    assert effects == ["a", "flaky", "flaky"]


def test_a_tool_that_fails_beside_others_repeats_none_that_has_finished(jobs, model, effects):
    @uses_durable_calls
    async def pay() -> str:
        run = current_execution()
        await run.checkpoint("pay", effects.append, "paid")
        paid.set()
        return await run.receive("receipt", str)

    async def flaky() -> str:
        await paid.wait()
        effects.append("flaky")
        if effects.count("flaky") == 1:
            raise ConnectionError("the service is down")
        return "up"

    async def ask():
        nonlocal paid
        paid = asyncio.Event()
        return await run_plainly(agent_of(model, pay, flaky))

    paid = None
    model.script += [Say("Both.", [Call("pay"), Call("flaky")]), Say("Done.")]
    assert jobs.start(ask) == "retry"
    jobs.cluster.advance(minutes=1)
    assert jobs.send("receipt", "thanks") == "succeeded"
    assert (effects, model.tool_results()) == (["paid", "flaky", "flaky"], ["thanks", "up"])


def test_work_beside_the_agent_keeps_its_results_in_any_order(jobs, model):
    hooks, order, seen = Hooks(), [0, 1], []

    @checkpointed
    async def check(guard: int) -> int:
        return guard

    @hooks.on.before_run
    async def guards(ctx):
        engine = Durable.from_run_context(ctx)
        runners = [await engine.dispatch_concurrent_unit(ctx, f"guard {n}") for n in (0, 1)]
        seen.extend([await runners[n](partial(check, n)) for n in order])
        order.reverse()

    model.script += [Say("Done.")]
    jobs.run(replayed(agent_of(model, capabilities=[hooks])))
    assert seen == [0, 1, 1, 0]


def test_a_response_that_breaks_off_is_discarded_and_asked_for_again(jobs, model):
    model.script += [Say("This one is cut off.", breaks=True), Say("This one is whole.")]
    assert jobs.start(replayed(agent_of(model))) == "retry"
    assert jobs.text().startswith("This one")
    assert jobs.finish() == jobs.text() == model.texts[0]


@pytest.mark.parametrize("in_group", [False, True])
def test_a_rate_limit_waits_for_its_retry_after(jobs, model, in_group):
    model.script += [Refuse(429, {"Retry-After": "600"}), Say("Done.")]
    ask = replayed(agent_of(model))

    async def grouped():
        async with asyncio.TaskGroup() as group:
            asked = group.create_task(ask())
        return asked.result()

    jobs.start(grouped if in_group else ask)
    jobs.cluster.advance(seconds=599)
    assert len(model.requests) == 1
    jobs.cluster.advance(seconds=2)
    assert len(model.requests) == 2
    assert jobs.finish() == model.texts[0]


@pytest.mark.parametrize(
    ("refusal", "requests"),
    [
        (Refuse(400, code="context_length_exceeded"), 1),
        (Refuse(401), 1),
        (Refuse(404), 1),
        (Refuse(429, code="insufficient_quota"), 1),
        (Refuse(429), 3),
        (Refuse(429, {"Retry-After": "soon"}), 3),
        (Refuse(408), 3),
        (Refuse(503), 3),
    ],
    ids=str,
)
def test_only_an_error_that_can_pass_is_retried(jobs, model, refusal, requests):
    model.script += [refusal] * 3
    jobs.start(replayed(agent_of(model)), retry=Retry(max_attempts=3))
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), len(model.requests)) == ("dead", requests)


def test_a_task_catches_the_frameworks_error_also_in_a_replay(jobs, model):
    model.script += [Refuse(429, {"Retry-After": "7", "X-Long": "x" * 20_000})]
    agent, caught = agent_of(model), []

    async def ask():
        try:
            await agent.run("Help me.")
        except ModelHTTPError as error:
            is_limit = isinstance(error, ModelRateLimitError)
            caught.append((is_limit, error.status_code, error.retry_after, str(error)))
        await current_execution().sleep("later", HOUR)

    jobs.run(ask)
    assert caught == [(True, 429, 7, caught[0][3])] * 2
    assert len(model.requests) == 1


def test_a_replay_does_not_retry_a_broken_response_that_the_task_has_handled(jobs, model):
    model.script += [Say("This one is cut off.", breaks=True), Say("Never asked for.")]
    agent = agent_of(model, capabilities=[RetryOnModelErrors()])

    async def ask():
        with pytest.raises(ModelAPIError):
            await agent.run("Help me.")
        await current_execution().sleep("later", HOUR)

    jobs.run(ask)
    assert len(model.requests) == 1


def test_the_frameworks_retry_suspends_and_is_replayed(jobs, model):
    model.script += [Refuse(429, {"Retry-After": "20"}), Refuse(503), Say("Done.")]
    agent = agent_of(model, capabilities=[RetryOnModelErrors()])
    assert jobs.start(replayed(agent)) == "suspended"
    assert jobs.finish() == model.texts[0]
    assert (len(model.requests), jobs.cluster.errors) == (3, [])


@pytest.mark.parametrize("as_capability", [False, True])
def test_a_fallback_model_answers_and_is_replayed(jobs, model, as_capability):
    model.script += [Refuse(429, {"Retry-After": "600"}), Say("Done.")]
    first, second = model_at(model.url, "first"), model_at(model.url, "second")
    if as_capability:
        agent = Agent(first, capabilities=[ModelFallback(second), Durable()])
    else:
        agent = Agent(FallbackModel(first, second), capabilities=[Durable()])
    assert jobs.run(replayed(agent)) == model.texts[0]
    assert [request["model"] for request in model.requests] == ["first", "second"]


def test_hooks_guardrails_and_event_handlers_have_their_effects_once(jobs, model, search, effects):
    hooks = Hooks()

    @hooks.on.before_tool_execute
    async def audit(ctx, *, call, tool_def, args):
        await log(f"audit {args['query']}")
        return args

    @checkpointed
    async def log(line: str) -> None:
        effects.append(line)

    async def on_events(ctx, events):
        effects.extend(["event" async for x in events if isinstance(x, FunctionToolCallEvent)])

    durable = Durable(stream="tokens", event_stream_handler=on_events)
    agent = Agent(model_at(model.url), tools=[search], capabilities=[hooks, durable])

    @agent.output_validator
    @checkpointed
    async def moderate(ctx: RunContext, output: str) -> str:
        effects.append("moderate")
        if effects.count("moderate") == 1:
            raise ModelRetry("Be polite.")
        return output

    calls = [Call("search", {"query": query}) for query in "ab"]
    model.script += [Say("Looking.", calls), Say("Rude."), Say("Polite.")]
    assert jobs.run(replayed(agent)) == model.texts[2]
    assert Counter(effects) == Counter(["a", "b", "audit a", "audit b", *["event", "moderate"] * 2])
    assert jobs.text() == "".join(model.texts)


@pytest.mark.parametrize(
    "how", ["in a checkpoint", "in a marked tool", "as a handoff", "as a child"]
)
def test_a_second_agent_is_not_repeated_and_writes_to_the_same_stream(jobs, model, how):
    may_wait = how != "in a checkpoint"
    expert = agent_of(model, approve, name="expert")

    async def consult(question: str) -> str:
        return (await expert.run(question)).output

    child = task(consult, name="child")

    @uses_durable_calls
    async def delegate(question: str) -> str:
        return await current_execution().call("expert", child.step(question), streams=["tokens"])

    if how == "as a handoff":
        agent, name = agent_of(model, output_type=consult), "final_result"
    else:
        tools = {
            "in a marked tool": lambda: uses_durable_calls(consult),
            "as a child": lambda: delegate,
        }
        tool = tools.get(how, lambda: consult)()
        agent, name = agent_of(model, tool), tool.__name__
    model.script += [Say("I will ask.", [Call(name, {"question": "Why?"})])]
    model.script += [Say("May I?", [Call("approve", {"order": 1})])] * may_wait
    model.script += [Say("Because.")] + [Say("The expert knows.")] * (how != "as a handoff")
    count = len(model.script)
    assert jobs.start(replayed(agent)) == "suspended"
    if how == "as a child":
        child.job(jobs.cluster.assert_enqueued(child).job.job_id).send_message("approval 1", True)
    elif may_wait:
        jobs.send("approval 1", True)
    assert jobs.finish() == model.texts[-1]
    assert (len(model.requests), jobs.text()) == (count, "".join(model.texts))


def echo(request):
    return Say(request["messages"][-1]["content"])


def test_runs_at_once_and_in_turn_each_keep_their_answers_and_ids(jobs, model):
    model.script += [echo] * 4
    agent, seen = Agent(model_at(model.url), capabilities=[Durable()]), []

    async def ask():
        results = await asyncio.gather(*map(agent.run, "aba"))
        results.append(await agent.run("c", message_history=results[1].all_messages()))
        seen.append([(each.output, each.run_id) for each in results])
        await current_execution().sleep("later", HOUR)

    jobs.run(ask)
    assert seen[0] == seen[1]
    assert [output[0] for output, _ in seen[0]] == list("abac")
    assert len({run_id for _, run_id in seen[0]}) == len(model.requests) == 4


@pytest.mark.parametrize(
    ("later", "reason"),
    [
        (["Pay 2030-01-01", "Bill 2030-02-01"], "another prompt"),
        (["Bill 2030-01-01", "Pay 2030-02-01"], "another input"),
        (["Bill 2030-02-01", "Bill 2030-03-01"], "another date"),
        (["Bill 2030-01-02", "Bill 2030-02-01"], "another date"),
        (["Bill 2030-01-01", "Bill 2030-02-02"], "another date"),
    ],
    ids=["first text", "second text", "shifted dates", "first date", "second date"],
)
def test_a_replay_refuses_other_prompts(jobs, model, later, reason):
    model.script += [echo] * 2
    agent, prompts = agent_of(model), ["Bill 2030-01-01", "Bill 2030-02-01"]

    async def ask():
        for prompt in prompts:
            await agent.run(prompt)
        await current_execution().receive("go")

    jobs.start(ask)
    prompts[:] = later
    state = jobs.send("go", None)
    assert (state, len(model.requests)) == ("retry", 2)
    assert [reason in str(error) for error in jobs.cluster.errors] == [True]


def test_the_tools_of_an_own_toolset_class_are_checkpoints(jobs, model, effects):
    class Shouts(AbstractToolset):
        id = None

        async def get_tools(self, ctx):
            anything = SchemaValidator(core_schema.any_schema())
            definition = ToolDefinition(name="shout")
            options = {"max_retries": 1, "args_validator": anything}
            return {"shout": ToolsetTool(toolset=self, tool_def=definition, **options)}

        async def call_tool(self, name, tool_args, ctx, tool):
            effects.append(name)
            if len(effects) == 1:
                raise ModelRetry("Louder.")
            return {"times": len(effects)}

    model.script += [Say("Go.", [Call("shout")])] * 2 + [Say("Done.")]
    assert jobs.run(replayed(agent_of(model, toolsets=[Shouts()]))) == model.texts[2]
    assert (len(effects), model.tool_results()[1]) == (2, '{"times":2}')


def test_only_a_tool_that_bypasses_its_checkpoint_gives_a_warning(jobs, model, search):
    @uses_durable_calls
    async def nap() -> None:
        await current_execution().sleep("nap", HOUR)

    def shortcut() -> None: ...

    class Answering(WrapperToolset):
        async def call_tool(self, name, tool_args, ctx, tool):
            return "known"

    wrapped = Answering(FunctionToolset([shortcut], id="inner"))
    model.script += [Say("Go.", [Call("search", {"query": "tea"}), Call("nap"), Call("shortcut")])]
    model.script += [Say("Done.")]
    jobs.start(replayed(agent_of(model, search, nap, toolsets=[wrapped])))
    [warning] = jobs.execution().warnings
    assert "'shortcut', so it is no checkpoint" in warning


def test_a_result_that_cannot_be_stored_fails_once(jobs, model, effects):
    def opaque() -> object:
        effects.append("ran")
        return object()

    model.script += [Say("Go.", [Call("opaque")])]
    assert jobs.start(replayed(agent_of(model, opaque))) == "dead"
    assert "cannot be stored" in str(jobs.cluster.errors[0])


async def test_200_turns_fit_without_an_object_store_and_grow_in_proportion():
    async def read(page: int) -> str:
        return f"{page:04}" * 500

    async def respond(messages, _):
        turn = len(messages) // 2
        part = ToolCallPart("read", {"page": turn}) if turn < 200 else TextPart(f"{turn} pages")
        return ModelResponse([part], usage=RequestUsage(input_tokens=1))

    agent = Agent(FunctionModel(respond), tools=[read], capabilities=[Durable()])

    @task
    async def study() -> str:
        return (await agent.run("Read it.", usage_limits=UsageLimits(request_limit=201))).output

    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[study]):
            job = await study.submit(client)
            assert await job.result() == "200 pages"
        stored = [each.value async for each in client.checkpoints(job.execution_id)]
    assert 200 * 2_000 < len(json.dumps(stored)) < 2 * 200 * 2_000


def test_the_schemas_of_a_dynamic_toolset_are_stored_only_when_they_change(jobs, model, search):
    def library(ctx):
        tools = FunctionToolset()
        tools.add_function(search, description=f"Edition {ctx.run_step > 2}.")
        return tools

    model.script += [Say("Next.", [Call("search", {"query": "a"})])] * 3 + [Say("Done.")]
    agent = agent_of(model, toolsets=[DynamicToolset(library, id="library")])
    assert jobs.run(replayed(agent)) == model.texts[3]
    sent = [request["tools"][0]["function"]["description"] for request in model.requests]
    assert sent == ["Edition False."] * 2 + ["Edition True."] * 2
    assert json.dumps(jobs.checkpoints()).count("Edition") == 2


def test_the_time_limit_of_a_run_lasts_across_waits_and_ends_with_the_run(jobs, model):
    model.script += [Say("Quick."), Say("May I?", [Call("approve", {"order": 1})])]
    agent = agent_of(model, approve)

    async def ask():
        await agent.run("Be quick.", timeout=60)
        await current_execution().sleep("later", HOUR)
        await agent.run("Take your time.", timeout=3_600)

    jobs.start(ask)
    jobs.cluster.advance(minutes=119)
    assert jobs.job.state() == "suspended"
    jobs.cluster.advance(minutes=2)
    assert jobs.job.state() == "dead"
    assert {type(error) for error in jobs.cluster.errors} == {RunTimedOut}
    assert len(model.requests) == 2


def test_a_bad_stream_name_is_refused_before_any_request():
    with pytest.raises(ValueError, match="name of a stream"):
        Durable(stream="my tokens")
