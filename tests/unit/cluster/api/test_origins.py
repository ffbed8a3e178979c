"""Browser requests: other origins are rejected unless configured, and so are foreign host names."""

from pathlib import Path

import pytest

from timeball.cluster.api.auth.origins import OriginPolicy
from timeball.cluster.api.encoding.handler_results import HandlerResult
from timeball.cluster.api.pipeline.app import ApiApplication, GroupAccess
from timeball.cluster.api.pipeline.forwarder import Forwarder
from timeball.cluster.api.pipeline.router import Route
from timeball.cluster.config import ConfigError, parse_settings
from timeball.cluster.http.messages import Request

APP = "https://app.example"
HOST = "jobs.example:7001"


class Api:
    def __init__(self, hosts=None, before_handler=None):
        self.calls = 0
        routes = [Route(method=m, pattern="/pause", handler=self._pause) for m in ("GET", "POST")]
        group = GroupAccess(
            serving=lambda: True,
            has_space=lambda: True,
            applied_index=lambda: 1,
            forwarder=Forwarder(lambda: None, "http://here"),
        )
        self._application = ApiApplication(
            routes, group, origins=OriginPolicy([APP], hosts), before_handler=before_handler
        )

    async def _pause(self, _request):
        self.calls += 1
        return HandlerResult({})

    async def send(self, method, path="/pause", **headers):
        sent = {"host": HOST} | {name.replace("_", "-"): value for name, value in headers.items()}
        return await self._application.handle(Request(method, path, headers=sent))


@pytest.mark.parametrize("method", ["GET", "POST", "OPTIONS"])
@pytest.mark.parametrize(
    "headers",
    [
        {"origin": "https://other.example", "content_type": "application/x-www-form-urlencoded"},
        {"origin": "null"},
        {"origin": "null", "host": ""},
        {"origin": "http://jobs.example:8000"},
        {"origin": f"{APP}.other.example"},
        {"origin": "http://app.example"},
        {"origin": f"http://{HOST}", "sec_fetch_site": "cross-site"},  # the other scheme
        {"origin": "https://\udcff"},
        {"sec_fetch_site": "cross-site", "sec_fetch_dest": "script"},
        {"sec_fetch_site": "same-site", "sec_fetch_dest": "iframe"},
    ],
    ids=ascii,
)
async def test_a_request_from_another_origin_is_rejected_before_its_handler(method, headers):
    api = Api()
    response = await api.send(method, access_control_request_method="POST", **headers)
    assert (response.status, api.calls) == (403, 0)
    assert not [name for name in response.headers if name.startswith("Access-Control")]


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"host": "upstream-name-of-a-proxy"},
        {"sec_fetch_mode": "cors"},  # fetch() in Node.js
        {"sec_fetch_site": "none"},
        {"sec_fetch_site": "cross-site", "sec_fetch_dest": "document"},
        {"origin": f"http://{HOST}"},
        {"origin": "https://proxy.example", "sec_fetch_site": "same-origin"},
        {"origin": "http://proxy.example", "x_forwarded_host": "Proxy.example, inner"},
    ],
    ids=ascii,
)
async def test_non_browser_link_and_same_origin_requests_pass_with_or_without_a_proxy(headers):
    response = await Api().send("GET", **headers)
    assert response.status == 200
    assert "Access-Control-Allow-Origin" not in response.headers


async def test_a_configured_origin_can_read_responses_and_errors():
    for path, status in (("/pause", 200), ("/nowhere", 404)):
        response = await Api().send("POST", path, origin=APP, sec_fetch_site="cross-site")
        assert response.status == status
        assert response.headers["Access-Control-Allow-Origin"] == APP
        assert response.headers["Vary"] == "Origin"


@pytest.mark.parametrize("wanted", ["authorization,content-type", "a\tb\udcff"], ids=ascii)
async def test_cors_preflight_needs_no_api_key_and_runs_no_handler(wanted):
    api = Api(before_handler=lambda *_: pytest.fail("a preflight carries no credentials"))
    response = await api.send(
        "OPTIONS",
        origin=APP,
        access_control_request_method="POST",
        access_control_request_headers=wanted,
    )
    assert (response.status, api.calls) == (204, 0)
    assert response.headers["Access-Control-Allow-Origin"] == APP
    assert "POST" in response.headers["Access-Control-Allow-Methods"]
    allowed = response.headers.get("Access-Control-Allow-Headers")
    assert allowed == (wanted if wanted.isascii() else None)


@pytest.mark.parametrize(
    ("host", "status"),
    [
        *(
            (host, 200)
            for host in ("localhost:7001", "LOCALHOST.", "app.localhost", "Jobs.example")
        ),
        *((host, 200) for host in ("127.0.0.1:7001", "[::1]:7001", "host.docker.internal:7001")),
        *((host, 403) for host in ("rebound.example:7001", "localhost.rebound.example", "")),
        *((host, 403) for host in ("127.0.0.1.rebound.example", "notlocalhost", "[x]")),
    ],
)
async def test_allowed_hosts_rejects_a_dns_rebinding_host_name(host, status):
    response = await Api(hosts=["jobs.example"]).send(
        "GET", host=host, x_forwarded_host="localhost"
    )
    assert response.status == status


def process(line):
    text = (
        f'name = "c"\n[[nodes]]\nname = "a"\nraft = "[::1]:1"\nhttp = "[::1]:2"\n[process]\n{line}'
    )
    return parse_settings(text, Path("timeball.toml")).process


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("https://App.example/", APP),
        ("https://app.example:443", APP),
        ("http://localhost:3000", "http://localhost:3000"),
        ("http://[::1]:80", "http://[::1]"),
    ],
)
def test_configured_origin_is_normalised_to_the_form_that_browsers_send(written, sent):
    assert process(f'allowed_origins = ["{written}"]').allowed_origins == (sent,)


@pytest.mark.parametrize(
    "line",
    [
        *(f'allowed_origins = ["{text}"]' for text in ("*", "null", "app.example", f"{APP}/ui")),
        *(f'allowed_origins = ["https://{text}"]' for text in ("*.example", "a:99999", "u@a", "")),
        *(f'allowed_hosts = ["{text}"]' for text in ("*", "http://a", "a:7001", "")),
    ],
)
def test_an_origin_or_host_that_could_never_match_is_a_configuration_error(line):
    with pytest.raises(ConfigError, match=r"process\.allowed_\w+\[0\]: .* such as"):
        process(line)
