"""Reads the question in a request of the OpenAI Agents SDK, and notices a truncated stream."""

import copy
from collections.abc import AsyncIterator, Iterator
from typing import Any

import agents

from timeball.client.agents.openai_streams import finish_at_done
from timeball.client.agents.questions import Question, signature, tool_call

PARAMETERS = (
    "system_instructions",
    "input",
    "model_settings",
    "tools",
    "output_schema",
    "handoffs",
)
"""The first parameters of a model's methods. The SDK passes them by position or by name."""


def question_of(given: dict[str, Any], model: str) -> Question:
    """Return the question, given a request's arguments by name."""
    items = given["input"]
    schema = given["output_schema"]
    items = [{"role": "user", "content": items}] if isinstance(items, str) else [*map(dict, items)]
    template = (given.get("prompt") or {}).get("id", "")
    fixed = [template, *_texts_of(items, "system", "developer")]
    tools = {x.name: getattr(x, "params_json_schema", None) for x in given["tools"]}
    tools |= {x.tool_name: x.input_json_schema for x in given["handoffs"]}
    is_text = schema is None or schema.is_plain_text()
    called = [item for item in items if item.get("type") == "function_call"]
    summary, _ = agents.get_conversation_history_wrappers()  # of a handoff; it quotes tool results
    return Question(
        instructions=[given["system_instructions"] or "", *fixed],
        length=len(items),
        prompt=list(_texts_of(items, "user")),
        replies=[text for text in _texts_of(items, "assistant") if summary not in text]
        + [tool_call(item["name"], item.get("arguments")) for item in called],
        output=[] if is_text else [signature("", schema.json_schema())],
        tools={name: signature(name, each) for name, each in tools.items()},
        model=model,
    )


def _texts_of(items: list[dict[str, Any]], *roles: str) -> Iterator[str]:
    for content in (item.get("content") or "" for item in items if item.get("role") in roles):
        parts = [{"text": content}] if isinstance(content, str) else content
        for part in parts:
            file = part.get("image_url") or part.get("file_url") or part.get("file_data")
            yield part.get("text") or str(file or part.get("file_id"))


def with_whole_streams(model: Any) -> Any:
    """Return a model whose streams of Chat Completions raise if they have no finish reason.

    The SDK checks that only at OpenAI's own URL. It has no switch, and its events omit the reason.
    """
    if not isinstance(model, agents.OpenAIChatCompletionsModel):
        return model
    if (fetch := getattr(model, "_fetch_response", None)) is None:
        raise agents.UserError(
            "Timeball cannot notice a truncated stream in this version of openai-agents; upgrade "
            "Timeball, or pass require_finish_reason=False to DurableRunner"
        )

    async def fetch_checked(*args: Any, **kwargs: Any) -> Any:
        fetched = await fetch(*args, **kwargs)
        # The SDK returns a pair, with the stream second, only for a streamed request.
        if not isinstance(fetched, tuple):
            return fetched
        # Some providers end a whole stream with only `[DONE]`. This gives it a finish reason.
        if (response := getattr(fetched[1], "response", None)) is not None:
            finish_at_done(response)
        return fetched[0], _CheckedStream(fetched[1])

    # The model may also be used outside tasks, so only a copy is changed.
    strict = copy.copy(model)
    vars(strict)["_fetch_response"] = fetch_checked
    return strict


class _CheckedStream:
    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def __aiter__(self) -> AsyncIterator[Any]:
        is_whole = False
        async for chunk in self._stream:
            is_whole |= any(choice.finish_reason for choice in chunk.choices or ())
            yield chunk
        # A truncated answer would be stored, and returned by every replay. An error is retried.
        if not is_whole:
            raise agents.ModelBehaviorError(
                "the model's stream has ended without a finish reason; if this provider never "
                "sends one, pass require_finish_reason=False to DurableRunner"
            )
