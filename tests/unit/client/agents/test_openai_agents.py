"""Agents of the OpenAI Agents SDK under `DurableRunner`. The model's answers never repeat."""

import asyncio
import json
import re
import socket
import threading
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import agents
import pytest
import uvicorn
from agents import Agent, GuardrailFunctionOutput, OpenAIResponsesModel, function_tool
from agents.mcp import MCPServerStreamableHttp
from fastmcp import FastMCP
from openai import AsyncOpenAI
from openai.types.responses import ResponseCustomToolCall, ResponseFunctionToolCall
from pydantic import BaseModel

from support.agents.model_server import Call, Refuse, Say
from support.agents.openai_agents_shop import Runner, model_at
from timeball.client import NonRetryable, Retry, Worker, current_execution, task
from timeball.client.agents import checkpointed, openai_values, uses_durable_calls
from timeball.client.agents.openai_agents import DurableRunner
from timeball.testing import VirtualCluster

HOUR = timedelta(hours=1)


class Finding(BaseModel):
    text: str


@dataclass(frozen=True, slots=True)
class Scan:
    at: datetime


class Parcel(BaseModel):
    sent: datetime
    scans: dict[str, list[Scan]]


@pytest.fixture(autouse=True)
def _no_tracing():
    agents.set_tracing_disabled(True)


@pytest.fixture
def effects():
    return []


@pytest.fixture
def search(effects):
    @function_tool
    def search(query: str) -> Finding:
        effects.append(query)
        return Finding(text=f"{query} {len(effects)}")

    return search


@function_tool
@uses_durable_calls
async def approve(order: int) -> bool:
    return await current_execution().receive(f"approval {order}", bool)


def agent_of(model, *tools, name="support", **options):
    return Agent(name, model=model_at(model.url), tools=list(tools), **options)


async def run_streamed(*args, **options):
    result = Runner.run_streamed(*args, **options)
    async for _ in result.stream_events():
        pass
    return result


def replayed(agent, results=None, run=Runner.run, **options):
    """Return a task that runs the agent, and then is replayed from the top."""

    async def ask():
        result = await run(agent, "Help me.", **options)
        if results is not None:
            results.append(result)
        await current_execution().sleep("later", HOUR)
        return str(result.final_output)

    return ask


def error_of(jobs, function):
    jobs.start(function, retry=Retry(max_attempts=3))
    jobs.cluster.run_until_idle()
    assert jobs.job.state() == "dead"
    assert len(jobs.cluster.errors) == 1, "it was retried"
    return str(jobs.cluster.errors)


@pytest.mark.parametrize("api", [agents.OpenAIChatCompletionsModel, OpenAIResponsesModel])
@pytest.mark.parametrize("run", [Runner.run, DurableRunner().run, run_streamed])
def test_parallel_tools_wait_and_nothing_repeats(jobs, model, search, effects, api, run):
    waits = [Call("approve", {"order": order}, id="$" * 600 + str(order)) for order in (1, 2)]
    model.script += [Say("Wait.", [*waits, Call("search", {"query": "tea"})]), Say("Done.")]
    agent, results = Agent("support", model=model_at(model.url, api), tools=[search, approve]), []
    agent.model_settings = agents.ModelSettings(include_usage=True)

    assert jobs.start(replayed(agent, results, run)) == "suspended"
    assert jobs.send("approval 2", True) == "suspended"
    jobs.send("approval 1", False)

    assert jobs.finish() == model.texts[-1]
    assert (effects, len(model.requests)) == (["tea"], 2)
    assert model.tool_results() == ["False", "True", "text='tea 1'"]
    assert results[0].to_input_list() == results[1].to_input_list()
    assert [each.context_wrapper.usage.total_tokens for each in results] == [30, 30]
    assert jobs.text() == ("".join(model.texts) if model.requests[0].get("stream") else "")
    assert model.texts[-1] in json.dumps(jobs.checkpoints()["support/model 2"])


@pytest.mark.parametrize("api", [agents.OpenAIChatCompletionsModel, OpenAIResponsesModel])
def test_the_model_gets_the_same_requests_as_outside_a_task(jobs, model, search, effects, api):
    script = [Say("Look.", [Call("search", {"query": "tea"}, "c1")], True), Say("Done.")]
    model.script += script * 2
    client = AsyncOpenAI(base_url=model.url, api_key="none")
    provider = agents.OpenAIProvider(
        openai_client=client, use_responses=api is OpenAIResponsesModel
    )
    agent, config = Agent("support", tools=[search]), {"model_provider": provider}

    asyncio.run(Runner.run(agent, "Help me.", run_config=config))
    effects.clear()
    jobs.run(replayed(agent, run=DurableRunner().run, run_config=config))

    halves = json.dumps(model.requests[:2]), json.dumps(model.requests[2:])
    outside, inside = (re.sub("[0-9a-f]{32}", "id", each) for each in halves)
    assert inside == outside


def test_a_plain_task_and_a_plain_tool_can_wait(jobs, model, search, effects):
    @function_tool
    @uses_durable_calls
    def confirm() -> str:
        return current_execution().sync.receive("answer", str)

    calls = [Call("search", {"query": "tea"}), Call("confirm"), Call("approve", {"order": 1})]
    model.script += [Say("Wait.", calls), Say("Done.")]
    agent = agent_of(model, search, confirm, approve)

    def ask():
        return Runner.run_sync(agent, "Help me.").final_output

    assert jobs.start(ask) == "suspended"
    assert jobs.send("approval 1", True) == "suspended"
    jobs.send("answer", "yes")
    assert jobs.finish() == model.texts[-1]
    assert (effects, model.tool_results()[1:]) == (["tea"], ["yes", "True"])


def test_the_reader_of_events_gets_the_same_text_and_keeps_its_own_names(jobs, model):
    model.script += [Say("Wait.", [Call("approve", {"order": 1})]), Say("Done.")]

    async def ask():
        run, texts = current_execution(), []
        async for event in Runner.run_streamed(agent_of(model, approve), "Hi").stream_events():
            if event.type == "raw_response_event" and event.data.type.endswith("text.delta"):
                texts.append(await run.checkpoint(f"seen {len(texts)}", str, event.data.delta))
        return texts

    assert jobs.start(ask) == "suspended"
    jobs.send("approval 1", True)
    assert jobs.finish() == model.texts
    assert jobs.checkpoints()["seen 1"] == model.texts[1]


def test_the_targets_of_handoffs_are_durable_and_keep_structured_output(jobs, model):
    billing = agent_of(model, approve, name="billing", output_type=Finding)
    desk = agent_of(model, name="desk", handoffs=[agents.handoff(billing)])
    triage, results = agent_of(model, handoffs=[desk]), []
    billing.handoffs.append(triage)
    steps = Call("transfer_to_desk"), Call("transfer_to_billing"), Call("approve", {"order": 1})
    model.script += [*(Say(calls=[call]) for call in steps), Say('{"text": "paid"}', exact=True)]

    assert jobs.start(replayed(triage, results)) == "suspended"
    jobs.send("approval 1", True)
    jobs.finish()

    assert len(model.requests) == 4
    assert [(x.final_output, x.last_agent) for x in results] == [
        (Finding(text="paid"), billing)
    ] * 2


def test_agents_as_tools_count_their_usage_and_a_durable_one_can_wait(jobs, model):
    plain = agent_of(model, name="plain").as_tool("plain", "")
    expert = Runner.as_tool(agent_of(model, approve, name="expert"), "expert", "")
    model.script += [Say(calls=[Call("plain", {"input": "?"})]), Say("Plain.")]
    model.script += [Say(calls=[Call("expert", {"input": "?"})])]
    model.script += [Say(calls=[Call("approve", {"order": 1})]), Say("Expert."), Say("Done.")]
    results = []

    assert jobs.start(replayed(agent_of(model, plain, expert), results)) == "suspended"
    jobs.send("approval 1", True)
    jobs.finish()

    assert model.tool_results() == [model.texts[1], model.texts[4]]
    assert [each.context_wrapper.usage.requests for each in results] == [6, 6]


def test_guardrails_and_checkpointed_hooks_have_their_effects_once(jobs, model, search, effects):
    def check(*_):
        effects.append("guardrail")
        return GuardrailFunctionOutput(Finding(text="fine"), tripwire_triggered=False)

    async def check_tool(_):
        effects.append("tool guardrail")
        return agents.ToolGuardrailFunctionOutput.allow()

    class Audit(agents.RunHooks):
        @checkpointed
        async def on_tool_end(self, *_) -> None:
            effects.append("hook")

    search.tool_input_guardrails = [agents.ToolInputGuardrail(check_tool)]
    search.tool_output_guardrails = [agents.ToolOutputGuardrail(check_tool)]
    before, after = [agents.InputGuardrail(check)] * 2, [agents.OutputGuardrail(check)]
    agent, results = agent_of(model, search, input_guardrails=before, output_guardrails=after), []
    model.script += [Say(calls=[Call("search", {"query": "tea"})] * 2), Say("Done.")]

    jobs.run(replayed(agent, results, hooks=Audit()))

    assert Counter(effects) == {"guardrail": 3, "tool guardrail": 4, "hook": 2, "tea": 2}
    assert results[1].output_guardrail_results[0].output.output_info == Finding(text="fine")


@pytest.mark.parametrize("order", ["abc", "cba", "bca"])
def test_the_checkpointed_hooks_of_parallel_tools_are_replayed_in_their_order(
    jobs, model, effects, order
):
    @agents.function_tool
    async def search(query: str) -> str:
        while len(effects) < order.index(query):  # noqa: ASYNC110
            await asyncio.sleep(0)
        return query

    class Audit(agents.RunHooks):
        @checkpointed
        async def on_tool_end(self, context, agent, tool, result) -> None:
            effects.append(result)

    model.script += [Say(calls=[Call("search", {"query": x}) for x in "abc"]), Say("Done.")]
    jobs.run(replayed(agent_of(model, search), [], hooks=Audit()))
    assert effects == list(order)


def test_a_tripwire_that_the_task_catches_trips_in_the_replay_too(jobs, model, effects):
    @agents.input_guardrail
    async def check(*_):
        effects.append("checked")
        return GuardrailFunctionOutput(None, tripwire_triggered=len(effects) == 1)

    model.script += [Say("Too late.", stalls=True)]

    async def ask():
        with pytest.raises(agents.InputGuardrailTripwireTriggered):
            await Runner.run(agent_of(model, input_guardrails=[check]), "Help me.")
        await current_execution().sleep("later", HOUR)

    jobs.run(ask)
    assert effects == ["checked"]


def test_handled_failures_and_timeouts_of_tools_are_stored(jobs, model, effects):
    def fail() -> Finding:
        effects.append("failed")
        raise OSError("down")

    @function_tool(timeout=0.01)
    async def hang() -> str:
        await asyncio.Event().wait()

    own = function_tool(fail, name_override="own", failure_error_function=lambda _, e: str(e))
    typed = function_tool(fail, output_type=Finding)
    model.script += [Say(calls=[Call("own"), Call("fail"), Call("hang"), Call("own", "{")]), Say()]
    agent = Agent("a", model=model_at(model.url, OpenAIResponsesModel), tools=[own, typed, hang])

    jobs.run(replayed(agent))

    starts = ["down", "An error", "Tool 'hang' timed out", "Invalid JSON"]
    assert all(x in text for x, text in zip(starts, model.tool_results(), strict=True))
    assert effects == ["failed"] * 2


def test_the_timeout_of_a_waiting_tool_survives_the_suspension(jobs, model):
    @function_tool(timeout=3_600)
    @uses_durable_calls
    async def confirm() -> str:
        return await current_execution().receive("answer", str)

    model.script += [Say(calls=[Call("confirm")]), Say("Done.")]
    assert jobs.start(replayed(agent_of(model, confirm))) == "suspended"
    assert jobs.finish() == model.texts[-1]
    assert "timed out" in model.tool_results()[0]


def test_a_custom_tool_is_a_checkpoint(jobs, effects):
    def note(_context, text):
        effects.append(text)
        return f"noted {len(effects)}"

    class Writer(agents.Model):
        stream_response = None

        async def get_response(self, **request):
            if len(request["input"]) > 1:
                raise NonRetryable(request["input"][-1]["output"])
            call = ResponseCustomToolCall(type="custom_tool_call", call_id="c", name="n", input="x")
            return agents.ModelResponse([call], agents.Usage(), None)

    async def ask():
        agent = Agent("writer", model=Writer(), tools=[agents.CustomTool("n", "", note)])
        with pytest.raises(NonRetryable, match="noted 1"):
            await DurableRunner().run(agent, "Hi")
        await current_execution().sleep("later", HOUR)

    jobs.run(ask)
    assert effects == ["x"]


def test_an_unhandled_failure_of_a_tool_is_retried_alone(jobs, model, search, effects):
    @function_tool(failure_error_function=None)
    async def flaky() -> str:
        effects.append("tried")
        if effects.count("tried") == 1:
            raise OSError("down")
        return "up"

    model.script += [
        Say(calls=[Call("search", {"query": "tea"})]),
        Say(calls=[Call("flaky")]),
        Say(),
    ]
    jobs.run(replayed(agent_of(model, search, flaky)))
    assert (effects, len(model.requests)) == (["tea", "tried", "tried"], 3)


@pytest.mark.parametrize("run", [Runner.run, run_streamed])
@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (Refuse(401), "401"),
        (Say(calls=[Call("give_up")]), "hopeless"),
        (Say(calls=[Call("unknown")]), "not found"),
        (Say(calls=[Call("search", {"query": "tea"})]), "Max turns"),
    ],
)
def test_an_error_that_cannot_pass_is_not_retried(jobs, model, search, run, answer, text):
    @function_tool(failure_error_function=None)
    async def give_up() -> str:
        raise NonRetryable("hopeless")

    model.script += [answer]
    assert text in error_of(jobs, replayed(agent_of(model, search, give_up), run=run, max_turns=1))


def test_a_429_waits_and_a_broken_answer_is_discarded(jobs, model):
    model.script += [Refuse(429, {"Retry-After": "7200"}), Say("Cut off.", breaks=True), Say("Ok.")]
    jobs.start(replayed(agent_of(model)))
    jobs.cluster.advance(HOUR)
    assert len(model.requests) == 1
    assert jobs.finish() == jobs.text() == model.texts[0]


@pytest.mark.parametrize("run", [Runner.run, run_streamed])
def test_a_replay_does_not_repeat_the_sdks_own_retries(jobs, model, run):
    model.script += [Refuse(429, {"Retry-After-Ms": "1"}), Refuse(500), Say("Done.")]
    policy = agents.retry_policies.provider_suggested()
    retry = agents.ModelRetrySettings(2, {"initial_delay": 0.001}, policy)
    agent = agent_of(model, model_settings=agents.ModelSettings(retry=retry))
    assert jobs.run(replayed(agent, run=run)) == model.texts[0]
    assert len(model.requests) == 3


@pytest.mark.parametrize("run", [Runner.run, run_streamed])
def test_a_later_run_does_not_get_the_answers_to_another_prompt(jobs, model, effects, run):
    model.script += [Say(), Say()]

    async def ask():
        effects.append("run")
        for prompt in ("first", f"second {len(effects)}"):
            await run(agent_of(model), prompt)
        await current_execution().sleep("later", HOUR)

    jobs.start(ask, retry=Retry(max_attempts=1))
    jobs.cluster.run_until_idle()
    assert jobs.job.state() == "dead"
    assert "CheckpointMismatch" in str(jobs.cluster.errors)


def test_a_session_gets_each_item_once_and_is_stored_in_proportion(jobs, model):
    model.script += [Say(f"Answer {number}.") for number in range(4)]
    session = agents.SQLiteSession("chat")

    async def chat():
        for number in range(4):
            await Runner.run(agent_of(model), f"Question {number}.", session=session)
            await current_execution().sleep(f"pause {number}", HOUR)

    jobs.run(chat)
    assert [len(request["messages"]) for request in model.requests] == [1, 3, 5, 7]
    assert len(asyncio.run(session.get_items())) == 8
    assert json.dumps(jobs.checkpoints()).count("Question 0.") == 1
    session.close()


@pytest.mark.parametrize("is_nested", [False, True])
def test_needs_approval_continues_from_the_state(jobs, model, search, effects, is_nested):
    async def is_risky(_context, arguments, _call_id):
        effects.append("judged")
        return arguments["query"] != "tea"

    search.needs_approval = is_risky
    agent = agent_of(model, search)
    queries = [Call("search", {"query": query}) for query in ("tea", "yes", "no")]
    model.script += [Say(calls=queries), Say("Done.")]
    if is_nested:
        agent = agent_of(model, Runner.as_tool(agent, "expert", ""), name="outer")
        model.script.appendleft(Say(calls=[Call("expert", {"input": "?"})]))
        model.script.append(Say("Passed on."))

    async def ask():
        result = await Runner.run(agent, "Help me.")
        state = result.to_state()
        for item in result.interruptions:
            query = json.loads(item.arguments)["query"]
            is_approved = await current_execution().receive(query, bool)
            state.approve(item) if is_approved else state.reject(item)
        result = await Runner.run(agent, state)
        await current_execution().sleep("later", HOUR)
        return result.final_output

    assert jobs.start(ask) == "suspended"
    assert jobs.send("yes", True) == "suspended"
    jobs.send("no", False)
    assert jobs.finish() == model.texts[-1]
    assert not model.script
    assert Counter(effects) == {"judged": 3, "tea": 1, "yes": 1}


def test_an_approval_inside_a_plain_agent_tool_is_refused(jobs, model, search):
    search.needs_approval = True
    model.script += [Say(calls=[Call("expert", {"input": "?"})])]
    model.script += [Say(calls=[Call("search", {"query": "tea"})])]
    agent = agent_of(model, agent_of(model, search).as_tool("expert", ""))
    assert "DurableRunner.as_tool" in error_of(jobs, replayed(agent))


def test_a_state_from_outside_is_refused(jobs, model, search):
    search.needs_approval = True
    model.script += [Say(calls=[Call("search", {"query": "tea"})])]
    agent = agent_of(model, search)
    state = asyncio.run(Runner.run(agent, "Help me.")).to_state()

    async def ask():
        await Runner.run(agent, state)

    assert "without checkpoints" in error_of(jobs, ask)


def test_what_a_replay_cannot_repeat_is_refused(jobs, model):
    patcher = agent_of(model, agents.ApplyPatchTool(editor=object()))
    config = agents.RunConfig(input_queue=agents.RunInputQueue())
    client = AsyncOpenAI(base_url=model.url, api_key="none")
    store = agents.SQLiteSession("chat")
    session = agents.OpenAIResponsesCompactionSession("chat", store, client=client)

    async def ask():
        with pytest.raises(agents.UserError, match="ApplyPatchTool"):
            await Runner.run(patcher, "Hi")
        with pytest.raises(agents.UserError, match="input_queue"):
            await Runner.run(agent_of(model), "Hi", run_config=config)
        with pytest.raises(agents.UserError, match="compact"):
            await Runner.run(agent_of(model), "Hi", session=session)

    jobs.run(ask)
    assert model.requests == []
    store.close()


def test_an_mcp_tool_runs_once_and_its_connection_does_not_prevent_a_suspension(
    jobs, model, mcp_url, effects
):
    model.script += [Say(calls=[Call("count"), Call("approve", {"order": 1})]), Say("Done.")]

    async def ask():
        async with MCPServerStreamableHttp(
            {"url": mcp_url}, client_session_timeout_seconds=60
        ) as mcp:
            return (
                await Runner.run(agent_of(model, approve, mcp_servers=[mcp]), "Hi")
            ).final_output

    assert jobs.start(ask) == "suspended"
    jobs.send("approval 1", True)
    assert jobs.finish() == model.texts[-1]
    assert effects == ["counted"]
    assert "call 1" in str(model.tool_results()[0])


@pytest.fixture
def mcp_url(effects):
    server = FastMCP("counter")

    @server.tool
    def count() -> str:
        effects.append("counted")
        return f"call {len(effects)}"

    config = uvicorn.Config(
        server.http_app(), log_config=None, ws="none", timeout_graceful_shutdown=1
    )
    http = uvicorn.Server(config)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=http.run, args=([listener],))
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/mcp"
        http.should_exit = True
        thread.join()


@pytest.mark.parametrize(
    "value",
    [
        {"@class": 1, 2: [Finding(text="a")], "at": datetime(2030, 1, 1, tzinfo=UTC).date()},
        (agents.ToolOutputText(text="a"), agents.ToolOutputImage(file_id="f")),
        [object(), 2**70, b"\xff"],
    ],
)
def test_a_stored_result_shows_the_same_text(value):
    stored = json.loads(json.dumps(openai_values.dump_value(value)))
    assert str(openai_values.load_value(stored)) == str(value)


@pytest.mark.parametrize(
    "at",
    [
        datetime(2030, 1, 1, tzinfo=UTC),
        datetime(2030, 1, 1, tzinfo=timezone(-HOUR)),
        datetime(2030, 1, 1, tzinfo=timezone(HOUR, "CET")),
        datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1),
        Parcel(sent="2030-01-01T00:00:00Z", scans={}).sent,
    ],
)
def test_a_stored_result_with_a_time_zone_keeps_its_class_and_its_text(at):
    for value in (at, Scan(at), Parcel(sent=at, scans={"depot": [Scan(at)]})):
        loaded = openai_values.load_value(json.loads(json.dumps(openai_values.dump_value(value))))
        assert (type(loaded), repr(loaded)) == (type(value), repr(value))


async def test_200_turns_fit_without_an_object_store_and_grow_in_proportion():
    @function_tool
    async def read(page: int) -> str:
        return f"{page:04}" * 500

    class Reader(agents.Model):
        stream_response = None

        async def get_response(self, **request):
            page = len(request["input"]) // 2
            name, arguments = "read" if page < 200 else "stop", json.dumps({"page": page})
            call = ResponseFunctionToolCall(
                type="function_call", call_id=f"c{page}", name=name, arguments=arguments
            )
            return agents.ModelResponse([call], agents.Usage(requests=1), None)

    @function_tool
    async def stop(page: int) -> str:
        return f"{page} pages"

    until = agents.StopAtTools(stop_at_tool_names=["stop"])
    agent = Agent("reader", model=Reader(), tools=[read, stop], tool_use_behavior=until)

    @task
    async def study() -> str:
        return (await DurableRunner().run(agent, "Read it.", max_turns=201)).final_output

    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[study]):
            job = await study.submit(client)
            assert await job.result() == "200 pages"
        stored = [each.value async for each in client.checkpoints(job.execution_id)]
    assert 200 * 2_000 < len(json.dumps(stored)) < 2 * 200 * 2_000
