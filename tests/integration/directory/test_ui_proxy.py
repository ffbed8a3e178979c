"""`timeball ui` passes each kind of request and response on unchanged."""

import io

import aiohttp

from timeball.client.cli.ui_proxy import serving


async def test_bodies_heads_streams_and_errors_are_passed_on(product):
    async def in_parts():
        yield b'{"payload":'
        yield b'"' + b"x" * 200_000 + b'"}'

    async with serving(product.url, 0) as link, aiohttp.ClientSession() as session:
        api = link.replace("/ui/", "/v1")
        async with session.post(f"{api}/jobs", json={"payload": "Łukasz"}) as created:
            assert created.status == 201
        headers = {"Content-Type": "application/json"}
        async with session.post(f"{api}/jobs", data=in_parts(), headers=headers) as chunked:
            job_id = (await chunked.json())["job_id"]
        async with session.get(f"{api}/jobs/{job_id}") as large:
            assert (await large.json())["payload"] == "x" * 200_000
        too_large = io.BytesIO(bytes(20_000_000))
        async with session.post(f"{api}/jobs", data=too_large, headers=headers) as refused:
            assert refused.status == 413
        async with session.head(link) as head:
            assert (head.status, await head.read()) == (200, b"")
        async with session.get(f"{api}/events", headers={"Accept": "text/event-stream"}) as events:
            assert events.content_type == "text/event-stream"
            assert await events.content.readline()
