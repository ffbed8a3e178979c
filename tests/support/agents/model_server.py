"""A model behind OpenAI's Chat Completions and Responses APIs, on loopback. No answer repeats."""

import json
import threading
import uuid
from collections import deque
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

OFFLINE = {
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
    "LANGSMITH_TRACING": "false",
    "LANGCHAIN_TRACING_V2": "false",
    "FASTMCP_CHECK_FOR_UPDATES": "off",
    "PYDANTIC_AI_NO_BANNER": "1",
    "NO_PROXY": "127.0.0.1",
    "SSL_CERT_FILE": str(Path(__file__).parents[1] / "loopback.pem"),  # quick to load
}
"""The environment of each process that runs a framework: no telemetry, no trusted provider."""
_BEGUN = {"id": "resp_1", "model": "mock", "created_at": 1, "status": "in_progress", "output": []}


@dataclass
class Call:
    """A tool call of the model. A dict of arguments is sent as JSON, and a text as it is."""

    name: str
    arguments: dict | str = field(default_factory=dict)
    id: str | None = None


@dataclass
class Say:
    """An answer. Unless it is `exact`, its text ends with a word that no other answer has."""

    text: str = ""
    calls: list[Call] = field(default_factory=list)
    exact: bool = False
    stalls: bool = False
    """It is streamed halfway, and then nothing follows until the server stops."""
    breaks: bool = False
    """It is streamed halfway, and then the connection is cut."""
    ends_early: bool = False
    """It is streamed halfway, and then the response ends without an error."""
    has_finish_reason: bool = True
    """Without one, only `[DONE]` shows that a stream is whole."""


@dataclass
class Refuse:
    """An HTTP error."""

    status: int
    headers: dict = field(default_factory=dict)
    code: str | None = None


@dataclass
class FailInStream:
    """An error of the Responses API after the status 200, as "response.failed" or "error"."""

    code: str
    event: str


class ModelServer(ThreadingHTTPServer):
    """Gives the answers in `script`, one for each request. A function gets the request's body."""

    daemon_threads = False

    def __init__(self, *script):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.script = deque(script)
        self.requests = []
        """The bodies of all requests."""
        self.texts = []
        """The texts of the answers that were sent whole."""
        self.stopping = threading.Event()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.shutdown()
        self.server_close()

    def tool_results(self, request=-1):
        """Return what a request has told the model of the tools' results, in order."""
        if "input" in (body := self.requests[request]):
            return [item["output"] for item in body["input"] if "output" in item]
        messages = body["messages"]
        return [message["content"] for message in messages if message["role"] == "tool"]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    timeout = 60

    def log_message(self, *_):
        pass

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append(body)
        script = self.server.script
        answer = script.popleft() if script else Refuse(400, code="the script has ended")
        if callable(answer):
            answer = answer(body)
        if isinstance(answer, Refuse):
            error = {"message": "refused", "type": answer.code, "code": answer.code}
            self.send_json(answer.status, {"error": error}, answer.headers)
            return
        if isinstance(answer, FailInStream):
            error = {"code": answer.code, "message": "failed"}
            failed = {"response": {**_BEGUN, "status": "failed", "error": error}}
            self.send_events(
                {"type": answer.event, **(error if answer.event == "error" else failed)}
            )
            return
        text = answer.text if answer.exact else f"{answer.text} {uuid.uuid4().hex[:8]}. "
        calls = [_encode(number, call) for number, call in enumerate(answer.calls)]
        head = {"id": f"chatcmpl-{uuid.uuid4().hex}", "created": 1, "model": body["model"]}
        end = {"index": 0, "finish_reason": "tool_calls" if calls else "stop"}
        usage = {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15}
        if not (answer.stalls or answer.breaks or answer.ends_early):
            self.server.texts.append(text)
        if self.path.endswith("/responses"):
            self.respond(body, text, calls, answer.ends_early)
        elif body.get("stream"):
            wants_usage = (body.get("stream_options") or {}).get("include_usage")
            self.stream(answer, text, calls, head, end, usage if wants_usage else None)
        else:
            message = {"role": "assistant", "content": text or None, "tool_calls": calls or None}
            choices = [{**end, "message": message}]
            completion = {**head, "object": "chat.completion", "choices": choices, "usage": usage}
            self.send_json(200, completion, {})

    def stream(self, answer, text, calls, head, end, usage):
        def send(choices, **more):
            chunk = {**head, "object": "chat.completion.chunk", "choices": choices, **more}
            self.send_chunk(f"data: {json.dumps(chunk)}\n\n")

        self.begin(200, {"Content-Type": "text/event-stream", "Transfer-Encoding": "chunked"})
        is_whole = not (answer.stalls or answer.breaks or answer.ends_early)
        for start in range(0, len(text) if is_whole else len(text) // 2, 4):
            delta = {"role": "assistant", "content": text[start : start + 4]}
            send([{"index": 0, "delta": delta}])
        if answer.stalls:
            self.server.stopping.wait()
        if answer.ends_early:
            self.send_chunk("")
        if is_whole:
            for call in calls:
                send([{"index": 0, "delta": {"role": "assistant", "tool_calls": [call]}}])
            if answer.has_finish_reason:
                send([{**end, "delta": {}}])
            send([], usage=usage)
            self.send_chunk("data: [DONE]\n\n", "")

    def respond(self, body, text, calls, ends_early):
        """Answer in the Responses API."""
        key = uuid.uuid4().hex
        part = {"type": "output_text", "text": text, "annotations": []}
        message = {"type": "message", "role": "assistant", "status": "completed", "content": [part]}
        output = [
            {"type": "reasoning", "id": f"rs_{key}", "summary": [], "encrypted_content": key},
            *([{**message, "id": f"msg_{key}"}] if text else []),
            *({"type": "function_call", "call_id": x["id"], **x["function"]} for x in calls),
        ]
        usage = {
            **{"input_tokens": 10, "input_tokens_details": {"cached_tokens": 2}},
            **{"output_tokens": 5, "output_tokens_details": {"reasoning_tokens": 1}},
            "total_tokens": 15,
        }
        response = {"id": f"resp_{key}", "status": "completed", "output": output, "usage": usage}
        if not body.get("stream"):
            self.send_json(200, response, {})
            return
        pieces = [text[start : start + 4] for start in range(0, len(text), 4)]
        place = {"item_id": f"msg_{key}", "output_index": 1, "content_index": 0}
        events = [
            {"type": "response.output_text.delta", "delta": piece, **place} for piece in pieces
        ]
        events.append({"type": "response.completed", "response": _BEGUN | response})
        self.send_events(*(events[:1] if ends_early else events))

    def send_events(self, *events):
        events = {"type": "response.created", "response": _BEGUN}, *events
        self.begin(200, {"Content-Type": "text/event-stream", "Transfer-Encoding": "chunked"})
        self.send_chunk(*(f"data: {json.dumps(event)}\n\n" for event in events), "")

    def begin(self, status, headers):
        self.send_response(status)
        for name, value in {**headers, "Connection": "close"}.items():
            self.send_header(name, value)
        self.end_headers()

    def send_json(self, status, value, headers):
        data = json.dumps(value).encode()
        self.begin(
            status, {"Content-Type": "application/json", "Content-Length": len(data), **headers}
        )
        self.wfile.write(data)

    def send_chunk(self, *texts):
        self.wfile.write("".join(f"{len(text):x}\r\n{text}\r\n" for text in texts).encode())


def _encode(number, call):
    arguments = call.arguments if isinstance(call.arguments, str) else json.dumps(call.arguments)
    return {
        "index": number,
        "id": f"call_{uuid.uuid4().hex}" if call.id is None else call.id,
        "type": "function",
        "function": {"name": call.name, "arguments": arguments},
    }
