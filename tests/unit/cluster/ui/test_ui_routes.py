"""How nodes serve the web UI, and what the page needs from the API to start."""

import re
from urllib.parse import urljoin

import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.cluster.ui.routes import STATIC, ui_routes

BEHIND_PROXY = {"host": "127.0.0.1:7001", "origin": "http://jobs.example"}
"""Over plain HTTP a browser sends no Sec-Fetch-Site, and this proxy replaces Host."""


async def linked_files(nodes):
    page = await nodes.ask(None, "GET", "/ui/")
    return [f"/ui/{url}" for url in re.findall(r'(?:href|src)="([^"]+)"', page.body.decode())]


@virtual
async def test_browser_is_redirected_to_the_ui_under_any_path_prefix():
    nodes = await AuthNodes().start()
    for path in ("/", "/ui"):
        reply = await nodes.ask(None, "GET", path, accept="text/html,*/*;q=0.8")
        target = urljoin(f"http://proxy/prefix{path}", reply.response.headers["Location"])
        assert (reply.status, target) == (302, "http://proxy/prefix/ui/")
    assert (await nodes.ask(None, "GET", "/", accept="*/*")).status == 404


@virtual
async def test_ui_files_are_served_without_an_api_key_and_with_a_strict_csp():
    nodes = await AuthNodes().start()
    page = (await nodes.ask(None, "GET", "/ui/")).response
    policy = page.headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert page.headers["Cache-Control"] == "no-cache"
    files = await linked_files(nodes)
    assert len(files) > len(list(STATIC.rglob("*.js")))
    for path in files:
        reply = await nodes.ask(None, "GET", path)
        assert reply.status == 200, path
        assert "immutable" in reply.response.headers["Cache-Control"]
    for path in ("/ui/main.js", "/ui/000000000000/main.js", files[0] + "/../../../routes.py"):
        assert (await nodes.ask(None, "GET", path)).status == 404


def test_change_to_one_ui_file_changes_the_url_of_all():
    def addresses(changed):
        files = {"index.html": b"", "same.js": b"1", "changed.js": changed}
        routes = ui_routes(requires_key=False, files=files)
        return {route.pattern for route in routes if route.pattern.endswith(".js")}

    assert len(addresses(b"old") | addresses(b"new")) == 4


@virtual
async def test_ui_works_behind_a_proxy_that_rewrites_the_host_header():
    nodes = await AuthNodes().start()
    script = (await linked_files(nodes))[-1]
    assert (await nodes.ask(None, "GET", script, **BEHIND_PROXY)).status == 200
    own = {**BEHIND_PROXY, "timeball_page_origin": BEHIND_PROXY["origin"]}
    assert (await nodes.ask(ADMIN, "POST", "/v1/jobs", {}, **own)).status == 201


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        ("POST", {}),
        ("POST", {"timeball_page_origin": "http://other.example"}),
        ("POST", {"timeball_page_origin": "http://jobs.example", "sec_fetch_site": "cross-site"}),
        (
            "OPTIONS",
            {
                "access_control_request_method": "POST",
                "access_control_request_headers": "timeball-page-origin",
            },
        ),
    ],
)
@virtual
async def test_cross_origin_requests_behind_a_proxy_are_still_rejected(method, headers):
    nodes = await AuthNodes().start()
    assert (await nodes.ask(ADMIN, method, "/v1/jobs", **BEHIND_PROXY, **headers)).status == 403


@virtual
async def test_api_key_can_read_its_own_roles_and_queues():
    nodes = await AuthNodes().start()
    key = await nodes.create_key("team", "work", "read", queues=["mail", "billing-*"])
    assert (await nodes.ask(key, "GET", "/v1/identity")).body == {
        "key_name": "team",
        "roles": ["read", "work"],
        "queues": ["billing-*", "mail"],
        "limits": [],
        "is_person": False,
        "grants": [],
        "sign_out_url": None,
    }
