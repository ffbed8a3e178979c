"""`timeball cluster add`, `move` and `remove` keep the cluster and its files in step."""

import json

import pytest
from click.testing import CliRunner

from support.commands_on_files import contents, timeball
from timeball.client.cli import app, main
from timeball.client.cli.commands import members
from timeball.cluster.config import load_settings
from timeball.cluster.tls.authority import current_hosts
from timeball.cluster.tls.node_tls import NodeTls

ID = "0f" * 16
MEMBERS = "/v1/cluster/members"
ADD_B = "add b --raft b.example:7101 --http b.example:7001"


def member(name, host=None, **differing):
    host = host or f"{name}.example"
    return {"name": name, "raft": f"{host}:7101", "http": f"{host}:7001", "votes": True} | differing


def membership(*listed, **differing):
    view = {"cluster": "timeball", "cluster_id": ID, "index": 0, "leader": "a", "members": listed}
    return view | differing


A, NEW_B = member("a"), member("b", votes=False)


@pytest.fixture
def config(tmp_path):
    timeball("init", tmp_path, "--node", "a=a.example", "--host", "jobs.example")
    return tmp_path / "timeball.toml"


@pytest.fixture
def run(kit, monkeypatch):
    """Run a command against a server that returns `views` in turn. Adds the methods that it saw."""
    monkeypatch.setattr(members, "POLL_S", 0.001)

    def run(command, *views, code=0):
        with kit.serving() as peer:
            verb, name, *_ = [*command.split(), None]
            for place, view in enumerate(views):
                path = f"{MEMBERS}/{name}" if place and verb in ("move", "remove") else MEMBERS
                peer.then(path, kit.Answer(view.get("status", 200), view))
            result = CliRunner().invoke(main, ["cluster", *command.split(), "--url", peer.url])
        assert result.exit_code == code, result.output
        result.methods = [request.method for request in peer.seen]
        return result

    return run


def test_add_prepares_the_files_of_the_new_node_and_lists_no_other_key(run, config):
    views = membership(A), membership(A, NEW_B)
    result = run(f"{ADD_B} --ca-file {config.with_name('ca.pem')} --json", *views)
    settings = load_settings(config)
    assert (settings.join, settings.cluster_id) == (True, ID)
    assert str(settings.node("b").raft_bind) == "0.0.0.0:7101"
    NodeTls(settings, "b")
    hosts = current_hosts(settings.tls_files("b").cert_file)
    assert {host for host in hosts if host.endswith("example")} == {"b.example", "jobs.example"}
    assert "-cf - timeball.toml ca.pem certs/b.pem certs/b.key |" in result.stderr
    assert "timeball.toml --node b" in result.stderr
    assert json.loads(result.stdout)["cluster_id"] == ID


@pytest.mark.slow
def test_repeating_an_interrupted_add_finishes_it_and_keeps_the_certificate(run, config):
    command, added = f"{ADD_B} --config {config}", membership(A, NEW_B)
    refusal = {"status": 409, "type": "about:blank", "title": "Conflict", "detail": "not now"}
    text = config.read_text()
    run(command, membership(A), refusal, code=1)
    assert config.read_text() == text
    certificate = config.with_name("certs").joinpath("b.pem").read_text()
    run(command, added, added)
    assert load_settings(config).node("b")
    finished = contents(config.parent)
    run(command, added, added)
    assert contents(config.parent) == finished
    assert config.with_name("certs").joinpath("b.pem").read_text() == certificate


def test_add_shows_progress_until_the_node_votes(run):
    def at(**progress):
        return membership(A, NEW_B | {"progress": progress})

    views = [at(stage="connecting")] * 3 + [at(stage="snapshot", percent=40), at(stage="history")]
    result = run("add b --wait", *views, membership(A, member("b"), warnings=["2 voters"]))
    assert [line.partition(";")[0] for line in result.stderr.splitlines()] == [
        "b is not connected",
        "b is receiving the state: 40 %",
        "b is receiving the history",
        "b is a voter",
        "Warning: 2 voters",
    ]


@pytest.mark.parametrize(
    ("command", "view", "message"),
    [
        ("add b --raft b.example:7101", membership(A), "--raft and --http"),
        ("add b --raft b.example --http b.example:7001", membership(A), "is not host:port"),
        ("add b --raft 0.0.0.0:7101 --http b.example:7001", membership(A), "all interfaces"),
        ("add b --raft a.example:7101 --http b.example:7001", membership(A), "used twice"),
        ("add ../b --raft b.example:7101 --http b.example:7001", membership(A), "letters, digits"),
        ("add b --raft [::1]:1 --http [::1]:2", membership(A, member("c")), "a loopback address"),
        (f"{ADD_B} --ca-key missing.key", membership(A), "have your own CA issue"),
        (ADD_B, membership(A, cluster="staging"), "not the file of the cluster"),
        (ADD_B, membership(member("a", "staging.example")), "not the file of the cluster"),
        ("move a --raft c.example:1", membership(member("a", "other")), "not the file of"),
        ("move a", membership(A), "--raft, --http or both"),
    ],
)
def test_a_mistake_changes_neither_the_cluster_nor_a_file(run, config, command, view, message):
    before = contents(config.parent)
    result = run(f"{command} --config {config}", view, code=2)
    assert message in result.stderr
    assert set(result.methods) <= {"GET"}
    assert contents(config.parent) == before


@pytest.mark.slow
def test_node_on_loopback_must_move_before_another_machine_joins(run, tmp_path):
    assert "timeball cluster move a" in timeball("init", tmp_path)
    config, local = tmp_path / "timeball.toml", membership(member("a", "127.0.0.1"))
    refused = run(f"{ADD_B} --config {config}", local, code=2)
    assert "timeball cluster move a --raft HOST:7101 --http HOST:7001" in refused.stderr
    move, text = (
        f"move a --raft a.example:7101 --http a.example:7001 --config {config}",
        config.read_text(),
    )
    for before in (local, membership(A)):  # the second was interrupted before it wrote the file
        config.write_text(text)
        run(move, before, membership(A))
        assert str(load_settings(config).node("a").http_bind) == "0.0.0.0:7001"
        NodeTls(load_settings(config), "a")
    run(f"{ADD_B} --config {config}", membership(A), membership(A, NEW_B))


@pytest.mark.slow
def test_name_that_is_added_again_gets_a_new_certificate(run, config):
    without, key = membership(A, removed=["b"]), config.with_name("certs") / "b.key"
    run(f"{ADD_B} --config {config}", membership(A), membership(A, NEW_B))
    old = key.read_text()
    run(f"remove b --config {config}", membership(A, NEW_B), without)
    assert [node.name for node in load_settings(config).nodes] == ["a"]
    run(f"{ADD_B} --config {config}", without, membership(A, NEW_B))
    assert key.read_text() != old


PLAIN = """\
name = "timeball"  # ours
{secret}
# The first node.
[[nodes]]
name = "a"
raft = "127.0.0.1:7101"
http = "127.0.0.1:${{PORT:-7001}}"

# Keep little.
[limits]
keep_dead = 5
"""


def test_add_without_tls_needs_a_secret_and_keeps_the_rest_of_the_file(run, tmp_path):
    config, a = tmp_path / "old.toml", member("a", "127.0.0.1")
    command = f"add b --raft 127.0.0.2:7101 --http 127.0.0.2:7001 --config {config}"
    config.write_text(PLAIN.format(secret=""))
    assert "restart the running node" in run(command, membership(a), code=2).stderr
    (tmp_path / "secret").write_text("0123456789abcdef")
    config.write_text(text := PLAIN.format(secret='secret_file = "secret"\n'), newline="\r\n")
    run(command, membership(a), membership(a, member("b", "127.0.0.2", votes=False)))
    lines = iter(config.read_text().splitlines())
    assert all(line in lines for line in text.splitlines())
    assert load_settings(config).node("b").raft_listen is None


def test_client_without_the_server_extra_changes_only_the_cluster(run, config, monkeypatch):
    monkeypatch.setattr(app, "entry_points", lambda **_: [])
    views = membership(A), membership(A, NEW_B)
    assert "--config" in run(ADD_B, *views, code=2).stderr
    assert "server extra" in run(f"{ADD_B} --config {config}", *views, code=2).stderr
    assert f'cluster_id = "{ID}"' in run(f"{ADD_B} --no-files", *views).stderr
    assert run("remove b", *reversed(views)).methods == ["GET", "DELETE"]
