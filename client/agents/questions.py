"""Stores with each answer of a model what it was asked, so that no other question gets it.

A question is stored as short digests. They leave out what does not change the meaning of an answer:
settings, descriptions, optional fields, and the results of tools, which are checkpoints themselves.
An answer that was stored without a question is accepted.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from timeball.client.agents import calls, runs
from timeball.client.handlers.durable_methods import UNCHECKED

_TIME = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d[\d:.+Z-]*)?")
_DIFFERENCES = {
    "instructions": "other instructions",
    "prompt": "another prompt",
    "output": "another output type",
    "model": "another model",
    "is_correction": "another verdict on the previous answer",
}
_REMEDY = (
    "Build prompts and instructions from checkpoints. If the stored answers still fit, run the "
    "agent inside `with run.unchecked():`"
)


def signature(name: str, schema: Mapping[str, Any] | None, part: str = "required") -> str:
    """Describe a tool or an output type by the names of the fields that its JSON schema needs."""
    return ascii([name, *sorted((schema or {}).get(part) or ())])


@dataclass(kw_only=True)
class Question:
    """A request to a model, in terms that all frameworks share.

    Attributes:
        prompt: What the user has said, in the whole conversation.
        output: The `signature` of each output type.
        tools: The `signature` of each tool.
        model: The model's name. It tells only agents without a name apart.
        called: The names of the tools that the model has called so far.
        is_correction: Whether the framework has rejected a part of the previous answer.
    """

    instructions: Sequence[str]
    prompt: Sequence[str]
    output: Collection[str]
    tools: Collection[str]
    model: str
    called: Collection[str] = ()
    is_correction: bool = False


class ModelCall:
    """The checks around one checkpoint of a model call. Create it before that checkpoint."""

    def __init__(self, question: Question) -> None:
        self._run, self._is_checked = calls.durable_run(), not UNCHECKED.get()
        self._agent = agent = runs.current_agent() if self._run else None
        if agent is not None:
            agent.check_tools(question.called)
        self._asked: dict[str, Any] = {
            "instructions": _without_times(question.instructions),
            "prompt": _without_times(question.prompt),
            "exact": calls.digest(*question.instructions, *question.prompt),
            "output": calls.digest(*sorted(question.output)),
            "tools": sorted(map(calls.digest, question.tools)),
            "model": "" if agent and agent.is_named else calls.digest(question.model),
            "is_correction": question.is_correction,
        }

    def before_request(self) -> None:
        """Call this in the checkpoint's function."""
        if self._agent is not None:
            self._agent.check_new_call()
        if self._agent is not None and self._is_checked:
            self._agent.check_not_inserted()
            if self._asked["is_correction"]:
                self._agent.check_new_correction()

    def with_question(self, answer: dict[str, Any]) -> dict[str, Any]:
        """Return the value of the checkpoint."""
        return {**answer, "question": self._asked}

    def answer_in(self, stored: dict[str, Any]) -> dict[str, Any]:
        """Reverse `with_question`. Fail the attempt if the answer is to another question."""
        run, asked, earlier = self._run, self._asked, stored.pop("question", None)
        if self._agent is not None:
            self._agent.is_unrecorded = earlier is None
        if run is None or earlier is None or not self._is_checked:
            return stored
        found = [text for part, text in _DIFFERENCES.items() if earlier[part] != asked[part]]
        if not set(earlier["tools"]) <= set(asked["tools"]):
            found.append("a tool that is gone or has other parameters")
        if found:
            where = run.scope_name or "model"
            what = f"the stored answer of {where!r} is to a request with {' and '.join(found)}"
            runs.refuse(run, what, _REMEDY)
        if earlier["exact"] != asked["exact"]:
            run.warn(
                "a model's prompt or instructions have another date or time than in an earlier "
                "run, and the stored answer is used; get the date from a checkpoint"
            )
        return stored


def _without_times(texts: Sequence[str]) -> str:
    """As in the arguments of any checkpoint, correct code may pass the current time."""
    return calls.digest(*(_TIME.sub("?", text) for text in texts))
