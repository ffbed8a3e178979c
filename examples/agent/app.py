"""A page that starts the agent, shows its words as they come, and asks for its approvals."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

from fastapi import FastAPI, Header
from fastapi.responses import FileResponse, StreamingResponse
from tasks import research

from timeball import Discard

app = FastAPI()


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
    reader = (await research.ajob(job_id)).stream("output", str | dict, after=last_event_id)

    async def frames() -> AsyncIterator[str]:
        async for item in reader:
            data = {"keep": item.keep} if isinstance(item, Discard) else item
            yield f"id: {reader.position}\ndata: {json.dumps(data)}\n\n"
        yield "event: end\ndata: {}\n\n"

    unbuffered = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}  # for proxies
    return StreamingResponse(frames(), headers=unbuffered, media_type="text/event-stream")
