"""One run of an agent: its scope, and the checks that a replay of it takes the stored path.

New code may reject a stored answer that the old code accepted, or the reverse. The run would then
end with another result, to which the task would apply an approval of the first one. So a replay
that leaves out a stored answer is reported, and a run that has ended makes no new call.

A passive scope surrounds the run, and an ordinary one each tool call. The job can then suspend
although the framework's helper tasks are alive.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from itertools import dropwhile, takewhile
from typing import Any, NoReturn

from timeball.client.agents import calls, lost_state
from timeball.client.handlers.context import ExecutionContext, current_execution
from timeball.client.handlers.durable_methods import UNCHECKED
from timeball.client.messages import Checkpoint, digest_of, split_result
from timeball.client.messages.internal_records import (
    ADDED_CALLS,
    AGENT_ENDED,
    GRAPH_NODES,
    is_internal,
)
from timeball.client.transport.scopes import ContextValue

_DEFAULT_NAMES = ("agent", "LangGraph")
_MODEL_CALL = re.compile(r"(?P<node>[^/]+/)?model( \d+)?")
_TOOL_SCOPE = re.compile(r"(?P<tool>[^/]+) [0-9a-f]{8}( \d+)?/")
_NUMBER = re.compile(r"( \d+|\[\d+\])(?=/)")
_USE_CHECKPOINTS = "Get a loop's items, and all else that an agent depends on, from checkpoints"

_CURRENT: ContextVar[AgentRun | None] = ContextVar("timeball_agent", default=None)


def refuse(run: ExecutionContext, what: str, remedy: str = "") -> NoReturn:
    """Fail the attempt for a proven fault, also if the framework or the task catches the error."""
    run.start_durable().differences.refuse(what, remedy)


def doubt(run: ExecutionContext, what: str, remedy: str = _USE_CHECKPOINTS) -> None:
    """Report a difference that live data can cause too. If the replay goes on, this returns."""
    run.start_durable().differences.doubt(what, remedy)


class ScopeRecord:
    """The calls that are stored in the caller's scope when it is entered, without its prefix."""

    def __init__(self, run: ExecutionContext) -> None:
        self.run = run
        self.name = str(run.scope_name)
        self._durable = run.start_durable()
        self._prefix = f"{self.name}/"
        self._earlier = self._inside(self._durable.stored)

    def _inside(self, names: Collection[str]) -> list[str]:
        return [x.removeprefix(self._prefix) for x in list(names) if x.startswith(self._prefix)]

    def _unreached(self) -> list[str]:
        made = self._durable.made
        return [name for name in self._earlier if self._prefix + name not in made]

    def has(self, name: str) -> bool:
        """Whether an earlier run has stored this call."""
        return self._durable.scopes.qualify(name) in self._durable.stored

    def value_of(self, name: str) -> Any:
        """Return the data of a stored call without making that call; None if there is none."""
        stored = self._durable.stored.get(self._prefix + name)
        return stored and calls.restored(split_result(stored.value)[0])

    def count_own_calls(self) -> int:
        """Return how many calls have been made in the scope, apart from those of tools."""
        return sum(not _TOOL_SCOPE.match(name) for name in self._inside(self._durable.made))

    def check_tools(self, tools: Collection[str] | None = None) -> None:
        """Report a call of these tools, or of any, that is left out before the next answer."""
        labels = set(map(calls.label, tools or ()))
        unreached = self._unreached()
        for name in unreached:
            if "/" not in name and _MODEL_CALL.fullmatch(name):
                return
            if (scope := _TOOL_SCOPE.match(name)) and (tools is None or scope["tool"] in labels):
                stored = [each for each in self._earlier if each.startswith(scope[0])]
                if set(stored) <= set(unreached):
                    doubt(
                        self.run,
                        f"{self.name!r} has called the tool {scope['tool']!r}, but this code "
                        "lacks that tool or rejects the stored arguments",
                    )


class AgentRun(ScopeRecord):
    """A run in a task. `is_repeat` says that the task has run an agent of this name before."""

    def __init__(
        self, run: ExecutionContext, name: str, is_repeat: bool, in_helper_task: bool
    ) -> None:
        super().__init__(run)
        self.is_repeat = is_repeat
        self.is_named = name not in _DEFAULT_NAMES
        self.is_unrecorded = False
        """Whether the latest answer is from a release that stored no question and no end."""
        self._outer = current_agent()
        self._around = f"{self.name.rpartition('/')[0]}/" if self._outer else ""
        self._is_in_sequence = self._durable.agent_runs.begin(
            self.name, self._around, in_helper_task
        )
        self._end = AGENT_ENDED + digest_of(self.name)
        end = self._durable.stored.get(self._end)
        # A dead letter that is replayed from a checkpoint loses answers, and may then ask again.
        self._has_ended = end is not None and end.value == _count_answers(self._earlier)
        self._has_other_nodes = False
        self._note_added_calls()

    def _note_added_calls(self) -> None:
        """Calls that were added with this run are stored, but do not show how far the task was."""
        record = ADDED_CALLS + digest_of(self.name)
        stored = self._durable.stored.get(record)
        self._added = {*self._durable.agent_runs.added_calls, *(stored.value if stored else ())}
        if self._added and self._displaced_call():
            self._durable.add_fact(record, sorted(self._added))

    def declare_nodes(self, names: Collection[str]) -> None:
        """Record the nodes of a graph, or compare them with those that the run has begun with."""
        record = GRAPH_NODES + digest_of(self.name)
        nodes = calls.digest(*sorted(names))
        if stored := self._durable.stored.get(record):
            self._has_other_nodes = stored.value != nodes and not UNCHECKED.get()
        # A run that began without this record may have had other nodes than the present ones.
        elif not self._earlier:
            self._durable.add_fact(record, nodes)

    def check_new_call(self) -> None:
        """Call this before a model or a tool really runs."""
        if self._has_ended:
            self._refuse_new_call()
        if self._has_other_nodes and (ahead := self._unreached()):
            what = f"{self.name!r} has other nodes, and would make a new call before {ahead[0]!r}"
            doubt(self.run, what)
        # An inner agent's call is a new call of the outer run too, which may have ended.
        if self._outer is not None:
            self._outer.check_new_call()

    def check_not_inserted(self) -> None:
        """Report a new run that stands before a stored receive, or before another agent and a wait.

        Its result would get the approval of another result. It may also be that agent with a new
        name, whose tools would run again. A task that has come past that place in any branch is not
        reported. An agent inside another is compared only with the calls of its tool or node.
        If another branch may still make those calls, only the receive can tell (`AgentRuns`).
        """
        if displaced := self._displaced_call():
            verb = "run" if displaced.kind == "value" else "waited for"
            other = f"{verb} {displaced.name.removesuffix('/prompt')!r}"
            remedy = "If it is only added, you can also run it inside `with run.unchecked():`"
            doubt(self.run, f"the task now runs {self.name!r} where it has {other}", remedy)

    def _displaced_call(self) -> Checkpoint | None:
        if _count_answers(self._earlier) or not self._is_in_sequence:
            return None
        made = self._durable.made
        stored = [
            each
            for each in list(self._durable.stored.values())
            if each.name.startswith(self._around)
            and not (is_internal(each.name) or each.name in self._added)
        ]
        others = list(dropwhile(lambda x: x.name.startswith(self._prefix), reversed(stored)))
        ahead = list(takewhile(lambda x: x.name not in made, others))[::-1]
        if len(ahead) < len(others) and others[len(ahead)].name.startswith(self._prefix):
            return None  # it had begun before them, in another branch
        ahead = list(dropwhile(lambda x: not _is_run_or_receive(x), ahead))
        if all(x.kind == "value" for x in ahead):
            return None
        waits = (x for x in others if x.kind != "value" and x.name in made)
        begun_ms = ahead[0].created_ms or ahead[0].end_ms
        is_next = all(x.status != "pending" and x.end_ms <= begun_ms for x in waits)
        return ahead[0] if is_next else None

    def check_new_correction(self) -> None:
        """Call this before a model is really asked to correct its answer."""
        if self.is_unrecorded:  # then only the task's later calls show that the run had ended
            names = (name for name in list(self._durable.stored) if not is_internal(name))
            if any(name not in self._durable.made for name in names):
                self._refuse_new_call()

    def check_new_tool_call(self) -> None:
        """Call this before a tool really runs."""
        self.check_new_call()
        answers = (x for x in self._unreached() if "/" not in x and _MODEL_CALL.fullmatch(x))
        match self.value_of(next(answers, "")):
            case {"question": {"is_correction": True}}:
                refuse(self.run, f"{self.name!r} would run a tool call that it had rejected")

    def _refuse_new_call(self) -> NoReturn:
        refuse(
            self.run,
            f"the run {self.name!r} had ended, but this code does not accept its stored answers "
            "and would make a new call",
        )

    def finish(self) -> None:
        """Call this when the run has its result, before the task gets it."""
        for name in filter(_MODEL_CALL.fullmatch, self._unreached()):
            doubt(self.run, f"the run {self.name!r} now ends without its stored answer {name!r}")
        answers = _count_answers(self._inside(self._durable.stored))
        self._durable.agent_runs.finish(self.name)
        if answers:
            self._durable.add_fact(self._end, answers)


def tool_of(name: str) -> str:
    """Return the label of the tool in whose scope a call's name starts; "" if there is none."""
    scope = _TOOL_SCOPE.match(name)
    return scope["tool"] if scope else ""


def _is_run_or_receive(stored: Checkpoint) -> bool:
    return stored.name.endswith("/prompt") or stored.kind == "receive"


def _count_answers(names: list[str]) -> int:
    return sum(bool(_MODEL_CALL.fullmatch(name.rpartition("/")[2])) for name in names)


def current_agent() -> AgentRun | None:
    """Return the innermost run. A job that runs inline does not inherit that of another."""
    agent = _CURRENT.get()
    return agent if agent and agent.run is current_execution(required=False) else None


@contextmanager
def agent_scope(
    run: ExecutionContext,
    name: str,
    state: object = None,
    passive: bool = True,
    in_helper_task: bool = False,
) -> Iterator[AgentRun]:
    """Open the scope of one run of an agent. `state` is its `deps` or `context`."""
    numbered = run.next_name(calls.label(name))
    with run.scope(numbered, passive=passive), lost_state.shared(state):
        agent = AgentRun(run, name, numbered != calls.label(name), in_helper_task)
        with ContextValue(_CURRENT, agent):
            yield agent


@contextmanager
def running_tool() -> Iterator[None]:
    """Surround a tool's function, inside its checkpoint."""
    if (agent := current_agent()) is not None:
        agent.check_new_tool_call()
    scopes = _TOOL_SCOPE.findall(f"{current_execution().scope_name}/") if agent else []
    with lost_state.watching(scopes[-1][0] if scopes else "a tool"):
        yield


async def check_prompt(run: ExecutionContext, prompt: str, is_repeat: bool) -> None:
    """In an `agent_scope`, store a digest of the run's input, or compare it with the stored one."""
    with _comparing(run, asked := calls.digest(prompt), is_repeat):
        call = run.checkpoint("prompt", str, asked)
    await call


def check_prompt_sync(run: ExecutionContext, prompt: str, is_repeat: bool) -> None:
    """Like `check_prompt`, for a plain function."""
    with _comparing(run, asked := calls.digest(prompt), is_repeat):
        run.sync.checkpoint("prompt", str, asked)


def _comparing(run: ExecutionContext, asked: str, is_repeat: bool) -> AbstractContextManager[Any]:
    """The items of a loop may have shifted. A first run is judged by the questions it asks."""
    durable = run.start_durable()
    # The run then stores a digest of its code, by which `doubt` tells a deploy from live data.
    durable.differences.needs_digest = True
    stored = durable.stored.get(durable.scopes.qualify("prompt"))
    if stored is None or stored.value is None or UNCHECKED.get():
        return nullcontext()
    own = _prompt_of(stored)
    what = f"{run.scope_name!r} has another input than in an earlier run"
    durable.differences.compare(own and (own[0], asked), own, _prompt_of, what)
    if stored.value == asked:
        return nullcontext()
    report = durable.differences.doubt if is_repeat else durable.differences.warn
    report(what, _USE_CHECKPOINTS)
    # The difference is reported, so the checkpoint must not refuse it as another argument.
    return run.unchecked()


def _prompt_of(stored: Checkpoint) -> tuple[str, str] | None:
    """Return an agent's name without its number, and the digest of its input."""
    is_prompt = stored.name.endswith("/prompt") and isinstance(stored.value, str)
    return (_NUMBER.sub("", stored.name), stored.value) if is_prompt else None
