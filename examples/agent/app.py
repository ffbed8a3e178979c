"""A page that starts the agent, shows its words as they come, and asks for its approvals.

Run `timeball dev`, `timeball worker tasks` and `uvicorn app:app`; see ../README.md.
"""

import json
from collections.abc import AsyncIterator
from pathlib import Path

from fastapi import FastAPI, Header
from fastapi.responses import FileResponse, Response, StreamingResponse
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
async def start(topic: str) -> str:
    """Start the agent, and return its job's id."""
    return (await research.aenqueue(topic)).id


@app.post("/research/{job_id}/approval")
async def approve(job_id: str, approved: bool) -> None:
    """Answer the agent's question. A real application checks who owns the job, here and below."""
    await (await research.ajob(job_id)).send_message("approval", approved)


@app.get("/research/{job_id}/output")
async def output(job_id: str, last_event_id: str = Header("")) -> StreamingResponse:
    """Relay the stream. A browser that reconnects sends its position."""
    job = await research.ajob(job_id)
    await anext(aiter(job.stream("output", after=last_event_id, follow=False)), None)  # checks it
    reader = job.stream("output", str | dict, after=last_event_id)

    async def frames() -> AsyncIterator[str]:
        async for item in reader:
            data = {"keep": item.keep} if isinstance(item, Discard) else item
            yield f"id: {reader.position}\ndata: {json.dumps(data)}\n\n"
        yield "event: end\ndata: {}\n\n"

    unbuffered = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}  # for proxies
    return StreamingResponse(frames(), headers=unbuffered, media_type="text/event-stream")
