"""Reads the question in a request of Pydantic AI, and notices a truncated stream."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

from pydantic_ai import durable_exec, messages
from pydantic_ai.exceptions import ModelConnectionError
from pydantic_ai.models import Model, ModelRequestParameters, StreamedResponse
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.wrapper import WrapperModel

from timeball.client.agents.openai_streams import accept_done
from timeball.client.agents.questions import Question, signature, tool_call


class WholeRequest:
    """A `CacheIdentity` that passes a request on as it is. The framework's own one is opaque."""

    def project(self, params: object) -> tuple[object, ...]:
        return (params,)


def question_of(request: durable_exec.ModelRequestParams, model: str) -> Question:
    """Return what a request asks."""
    history = request.messages
    given = request.model_request_parameters
    parts = [part for message in history for part in message.parts]
    system = [part for part in parts if isinstance(part, messages.SystemPromptPart)]
    return Question(
        instructions=[x.content for x in system]
        + [x.content for x in given.instruction_parts or ()],
        length=len(history),
        prompt=[y for x in parts if isinstance(x, messages.UserPromptPart) for y in _texts_of(x)],
        replies=[x.content for x in parts if isinstance(x, messages.TextPart)]
        + [tool_call(x.tool_name, x.args) for x in parts if isinstance(x, messages.ToolCallPart)],
        output=_output_signatures(given),
        tools={x.name: signature(x.name, x.parameters_json_schema) for x in given.function_tools},
        model=model,
        is_correction=any(getattr(x, "retry", None) for each in history[-1:] for x in each.parts),
    )


def _output_signatures(given: ModelRequestParameters) -> list[str]:
    schemas = [tool.parameters_json_schema for tool in given.output_tools]
    schemas += [given.output_object.json_schema] if given.output_object and not schemas else []
    return [signature("", schema) for schema in schemas]


def tools_called_in(answer: dict[str, Any]) -> list[object]:
    """Return the names of the tools that an encoded response calls. A streamed one is wrapped."""
    return [part.get("tool_name") for part in answer.get("response", answer).get("parts", ())]


def _texts_of(part: messages.UserPromptPart) -> Iterator[str]:
    contents = [part.content] if isinstance(part.content, str) else part.content
    for each in contents:
        match each:
            case str(text) | messages.TextContent(content=text):
                yield text
            case messages.BinaryContent():
                yield each.identifier
            case messages.FileUrl():
                yield each.url


class WholeStreams(WrapperModel):
    """Raises if a stream ends before its provider has said that it is complete."""

    @asynccontextmanager
    async def request_stream(self, *args: Any, **kwargs: Any) -> AsyncIterator[StreamedResponse]:
        """Send the request through a copy, because the model may also be used outside tasks."""
        async with _strict(self.wrapped).request_stream(*args, **kwargs) as stream:
            yield stream
            is_responses = _is_a(stream, "OpenAIResponsesStreamedResponse")  # it has no switch
            has_ended = stream.finish_reason or stream.cancelled or stream.state == "suspended"
            # A truncated answer would be stored, and returned by every replay. An error is retried.
            if is_responses and not has_ended and stream.state != "complete":
                message = "the stream has ended without a complete response"
                raise ModelConnectionError(self.model_name, message, phase="read")


def _is_a(value: object, name: str) -> bool:
    """Compare classes by name, because the OpenAI client is optional."""
    return any(each.__name__ == name for each in type(value).__mro__)


def _strict(model: Model) -> Model:
    if isinstance(model, FallbackModel):
        changes: dict[str, Any] = {"models": [*map(_strict, model.models)]}
        is_changed = any(x is not y for x, y in zip(changes["models"], model.models, strict=True))
    elif isinstance(model, WrapperModel):
        changes = {"wrapped": _strict(model.wrapped)}
        is_changed = changes["wrapped"] is not model.wrapped
    else:
        changes = {
            # The model's own profile comes last, so that a user can turn the check off.
            "profile": {"openai_chat_streaming_requires_finish_reason": True, **model.profile}
        }
        if is_changed := _is_a(model, "OpenAIChatModel"):
            # Some providers end a whole stream with only `[DONE]`, which must pass the check.
            accept_done(getattr(model, "client", None))
    if not is_changed:
        return model
    # Only a copy is changed, because the application may share the model between agents.
    strict = object.__new__(type(model))
    vars(strict).update(vars(model), **changes)
    return strict
