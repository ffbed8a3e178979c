"""A page that starts the agent, shows its words as they come, and asks for its approvals.

Run `timeball worker tasks` and `uvicorn app:app`; see ../README.md.
"""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from fastapi import FastAPI
from fastapi.responses import FileResponse, Response
from sse_starlette import EventSourceResponse
from tasks import research

from timeball import Discard, TimeballError

app = FastAPI()


@app.exception_handler(TimeballError)
def refuse(_request: object, error: TimeballError) -> Response:
    """Respond with 404 to an unknown job, with 409 to a late approval, and so on."""
    return Response(error.title, error.status)


@app.get("/")
def page() -> FileResponse:
    """Serve the page."""
    return FileResponse(Path(__file__).with_name("index.html"))


@app.post("/research")
async def start(topic: str, key: str | None = None) -> str:
    """Start the agent once for each key, and return its job's id."""
    return (await research.with_options(idempotency_key=key).aenqueue(topic)).id


@app.post("/research/{job_id}/approval")
async def approve(job_id: str, question: str, approved: bool) -> None:
    """Answer the agent's question. A real application checks who owns the job, here and below."""
    job = await research.ajob(job_id)
    await job.send_message(f"approval {question}", approved, message_id=question)


@app.get("/research/{job_id}/output")
async def output(job_id: str, after: str = "") -> EventSourceResponse:
    """Relay the stream from a position. This kind of response ends when the server stops."""
    job = await research.ajob(job_id)
    await anext(aiter(job.stream("output", after=after, follow=False)), None)  # checks it
    reader = job.stream("output", str | dict[str, Any], after=after)

    async def events() -> AsyncIterator[dict[str, str]]:
        async for item in reader:
            data = {"keep": item.keep} if isinstance(item, Discard) else item
            yield {"id": reader.position, "data": json.dumps(data)}
        yield {"event": "end", "data": await job.state()}

    return EventSourceResponse(events())
