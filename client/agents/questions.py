"""Stores with each answer of a model what it was asked, so that no other question gets it.

A question is stored as short digests. They leave out what does not change the meaning of an answer:
settings, descriptions, optional fields, unused tools, and tools' results, which are checkpoints.
An answer that was stored without a question is accepted.

A name does not say what an agent is, because most have none, or the same. The digests are a field
of the stored value, so they cost no write.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from timeball.client.agents import calls, runs
from timeball.client.agents.instructions import digest_of_sources
from timeball.client.handlers.durable_methods import UNCHECKED
from timeball.client.messages import Checkpoint, split_result

_TIME = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d[\d:.+Z-]*)?")
_SIGNED_QUERY = re.compile(r"\?[\w%&=+/:;.~-]*(?i:signature|sig|token)=[\w%&=+/:;.~-]*")
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+>")
_DIFFERENCES = {
    "instructions": "other instructions",
    "prompt": "another prompt",
    "replies": "other assistant messages",
    "output": "another output type",
    "model": "another model",
    "is_correction": "another verdict on the previous answer",
}
_REMEDY = (
    "Build prompts and instructions from checkpoints or in a `checkpointed` function. If the "
    "stored answers still fit, run the agent inside `with run.unchecked():`"
)


def signature(name: str, schema: Mapping[str, Any] | None, part: str = "required") -> str:
    """Describe a tool or an output type by the names of the fields that its JSON schema needs."""
    return ascii([name, *sorted((schema or {}).get(part) or ())])


def tool_call(name: str, arguments: str | Mapping[str, Any] | None) -> str:
    """Describe a call without the lists and objects that its tool may have changed in place."""
    if not isinstance(arguments, Mapping):
        return f"{name} {arguments}"
    return f"{name} {sorted(x for x in arguments.items() if isinstance(x[1], str | int | float))}"


@dataclass(kw_only=True)
class Question:
    """A request to a model, in terms that all frameworks share.

    Attributes:
        sources: The texts and functions from which the agent builds its instructions.
        prompt: What the user has said, in the whole conversation.
        replies: What the assistant has said, and each `tool_call` that it has made.
        length: The number of messages in the conversation.
        output: The `signature` of each output type.
        tools: The `signature` of each tool, by its name.
        model: The model's name. It tells only agents without a name apart.
        called: The names of the tools that the model has called so far.
        is_correction: Whether the framework has rejected a part of the previous answer.
    """

    instructions: Sequence[str]
    sources: Sequence[object]
    prompt: Sequence[str]
    replies: Sequence[str]
    length: int
    output: Collection[str]
    tools: Mapping[str, str]
    model: str
    called: Collection[str] = ()
    is_correction: bool = False


class ModelCall:
    """The checks around one checkpoint of a model call. Create it before that checkpoint."""

    def __init__(self, question: Question) -> None:
        self._run = calls.durable_run()
        self._is_checked = not UNCHECKED.get()
        self._agent = agent = runs.current_agent() if self._run else None
        if agent is not None:
            agent.check_tools(question.called)
        self._tools = {name: calls.digest(each) for name, each in question.tools.items()}
        self._has_only_tools = not any(question.instructions)
        """Whether nothing but its tools tells this agent from another."""
        self._asked: dict[str, Any] = {
            "instructions": _without_times(question.instructions),
            "sources": digest_of_sources(question.sources),
            "prompt": _without_times(question.prompt),
            "replies": _without_times([*filter(None, question.replies)]),
            "length": question.length,
            "exact": _digest(*question.instructions, *question.prompt, *question.replies),
            "output": calls.digest(*sorted(question.output)),
            "model": "" if agent and agent.is_named else _digest(question.model),
            "is_correction": question.is_correction,
        }

    def before_request(self) -> None:
        """Call this in the checkpoint's function."""
        if self._agent is None:
            return
        self._agent.check_new_call()
        if self._is_checked:
            self._agent.check_not_inserted()
            differences = self._agent.run.start_durable().differences
            differences.compare(_key_of(self._asked), None, _stored_question)
            # New code may reject an answer with which the old code has already ended this run.
            if self._asked["is_correction"]:
                self._agent.check_new_correction()

    def with_question(self, answer: dict[str, Any], called: Collection[object]) -> dict[str, Any]:
        """Return the value of the checkpoint. `called` names the tools that the answer calls."""
        # An unused tool may come and go, as those of an MCP server do, so it is normally left out.
        tools = (x for name, x in self._tools.items() if self._has_only_tools or name in called)
        return {**answer, "question": {**self._asked, "tools": sorted(tools)}}

    def answer_in(self, stored: dict[str, Any]) -> dict[str, Any]:
        """Reverse `with_question`. Report an answer that is to another question."""
        run = self._run
        asked = self._asked
        earlier = stored.pop("question", None)
        if self._agent is not None:
            # Release 0.16 stored its answers without a question.
            self._agent.is_unrecorded = earlier is None
        if run is None or earlier is None or not self._is_checked:
            return stored
        found = [text for part, text in _DIFFERENCES.items() if earlier[part] != asked[part]]
        if not set(earlier["tools"]) <= set(self._tools.values()):
            found.append("a tool that is gone or has other parameters")
        where = run.scope_name or "model"
        how = " and ".join(found) or "other text"
        what = f"the stored answer of {where!r} is to a request with {how}"
        differences = run.start_durable().differences
        # This refuses an answer that belongs to another question, even with the same code.
        differences.compare(_key_of(asked), _key_of(earlier), _stored_question, what)
        # A new revision may stand for what the function reads, such as a prompt in the settings.
        is_same_function = earlier["sources"] == asked["sources"] != ""
        is_recomputed = is_same_function and found == [_DIFFERENCES["instructions"]]
        # `doubt` refuses the replay only if the code has changed or the task is strict. With the
        # same code the cause is live data, which no rollback brings back.
        if found and (differences.has_other_revision or not is_recomputed):
            differences.doubt(what, _REMEDY)
        elif earlier["exact"] != asked["exact"]:
            differences.tolerate(what, _REMEDY)
        return stored


def _key_of(question: dict[str, Any]) -> tuple[str, int]:
    return question["exact"], question["length"]


def _stored_question(stored: Checkpoint) -> tuple[str, int] | None:
    match calls.restored(split_result(stored.value)[0]):
        case {"question": {"exact": str(), "length": int()} as question}:
            return _key_of(question)
    return None


def _digest(*texts: str) -> str:
    """Leave out the signature of a URL and the address of an object, which differ in each run."""
    return calls.digest(*(_ADDRESS.sub("", _SIGNED_QUERY.sub("", text)) for text in texts))


def _without_times(texts: Sequence[str]) -> str:
    """A date or a time is live data. Runs store these digests, so their format must not change."""
    return _digest(*(_TIME.sub("?", text) for text in texts))
