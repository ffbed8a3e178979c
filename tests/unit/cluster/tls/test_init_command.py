"""`timeball init` writes a complete secure cluster, or nothing."""

import hashlib
import re
import stat
import subprocess

import pytest

from support.building import ROOT
from support.certificates import connect, tls_settings
from support.commands_on_files import contents, timeball
from timeball.cluster.config import load_settings
from timeball.cluster.tls.node_tls import NodeTls


def test_init_writes_a_cluster_whose_secrets_only_the_owner_can_read(tmp_path):
    directory = tmp_path / "my cluster"
    output = timeball("init", directory, "--local", "--base-port", 9001)
    files = [path for path in directory.rglob("*") if path.is_file()]
    private = {path.name for path in files if not stat.S_IMODE(path.stat().st_mode) & 0o077}
    assert private >= {"ca.key", "admin.key", "a.key", "b.key", "c.key"}
    assert len(files) == 11
    settings = load_settings(directory / "timeball.toml")
    assert [(n.http.port, n.raft.port) for n in settings.nodes][2] == (9003, 9103)
    assert connect(NodeTls(settings, "b"), NodeTls(settings, "a"), "127.0.0.1")
    key = (directory / "admin.key").read_text().strip()
    assert hashlib.sha256(key.encode()).hexdigest() in settings.path.read_text()
    assert key not in output + settings.path.read_text()
    assert f"timeball server --config '{settings.path}' --node c" in output
    assert "timeball ui" in output
    assert "browser" not in output
    assert "TIMEBALL_URLS=https://127.0.0.1:9001,https://127.0.0.1:9002," in output


@pytest.mark.parametrize("data_dir", ["data/{node}", "{node}", "./state-{node}/jobs"])
@pytest.mark.parametrize("own", [None, "*.pyc"])
def test_git_stages_no_key_and_no_data(tmp_path, own, data_dir):
    ignore, config = tmp_path / ".gitignore", tmp_path / "timeball.toml"
    if own:
        ignore.write_text(own)
        (tmp_path / "module.pyc").touch()
    timeball("init", tmp_path, "--data-dir", data_dir)
    first = ignore.read_text()
    (data := load_settings(config).data_dir("a")).mkdir(parents=True)
    (data / "journal").touch()
    timeball("cert", "add-ca", "--config", config)
    assert ignore.read_text() == first
    assert staged(tmp_path) == [".gitignore", "ca.pem", "certs/a.pem", "timeball.toml"]


def test_git_stages_no_key_of_a_handwritten_configuration(tmp_path):
    config = tls_settings(tmp_path, certificates=False).path
    timeball("cert", "add-ca", "--config", config)
    timeball("cert", "issue", "--config", config, "--node", "a")
    assert staged(tmp_path) == [".gitignore", "ca.pem", "certs/a.pem", "timeball.toml"]


def staged(directory):
    script = "git init -q && git add --all && git ls-files"
    return subprocess.check_output(script, shell=True, cwd=directory, text=True).split()


def test_init_accepts_dns_names_and_ipv4_and_ipv6_addresses(tmp_path):
    nodes = ["--node", "x=One.Example.", "--node", "y=192.0.2.2", "--node", "z=[2001:db8::3]"]
    timeball("init", tmp_path, *nodes, "--host", "jobs.example", "--data-dir", 'C:\\"x"')
    settings = load_settings(tmp_path / "timeball.toml")
    assert settings.process.data_dir == 'C:\\"x"'
    assert str(settings.node("z").raft_bind) == "[::]:7101"
    for name, host in (("x", "one.example"), ("y", "192.0.2.2"), ("z", "2001:db8::3")):
        tls = NodeTls(settings, name)
        assert connect(tls, tls, host) == connect(tls, tls, "jobs.example")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--local --node a=h", "either --local"),
        ("--node a", "is not NAME=HOST"),
        ("--node a=h,b=i,c=j", "one per node"),
        ("--node a=h:7001", "without a scheme, port"),
        ("--node a=10.0.0.256", "not a DNS name or an IP"),
        ("--node a=0.0.0.0", "all interfaces"),
        ("--node a=h --node a=i --node c=j", "used twice"),
        ("--node ../a=h", "--node"),
        ("--local --name a/b", "--name"),
        ("--local --data-dir /data", "{node}"),
    ],
)
def test_init_explains_bad_arguments_and_writes_nothing(tmp_path, arguments, message):
    assert message in timeball("init", tmp_path / "new", *arguments.split(), code=2)
    assert contents(tmp_path) == {}


@pytest.mark.parametrize("name", ["timeball.toml", "ca.key", "admin.key", "certs/c.pem", "certs"])
def test_init_never_overwrites_and_leaves_nothing_behind(tmp_path, name):
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("precious")
    before = contents(tmp_path)
    output = timeball("init", tmp_path, "--local", code=1 if name == "certs" else 2)
    assert "nothing was written" in output
    assert contents(tmp_path) == before


def test_init_first_prints_the_install_commands_of_the_manual(tmp_path):
    manual = (ROOT / "docs/install.md").read_text("utf-8")
    output = timeball("init", tmp_path / "prod", "--node", "a=tb-a")
    commands = re.findall(
        r"pip install .*?(?:wheels timeball|server\]')", output.partition("timeball server")[0]
    )
    assert len(commands) == 2
    assert all(command in manual for command in commands)
