"""One node takes its settings from variables, and is never open to other machines without a key."""

from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from timeball.cluster.cli.node_choice import choose_node
from timeball.cluster.config import ConfigError
from timeball.cluster.config.single_node import single_node_settings

KEY = "0123456789abcdef" * 2
DATA = {"TIMEBALL_DATA_DIR": "/data"}


def test_node_without_a_key_listens_only_on_loopback():
    settings = single_node_settings(DATA | {"PORT": "8080"})
    (node,) = settings.nodes
    assert (str(node.http_bind), node.raft_bind.is_loopback) == ("127.0.0.1:8080", True)
    assert (settings.auth, settings.allowed_hosts(settings.nodes[0])) == (None, ())
    assert "TIMEBALL_ADMIN_KEY" in settings.warnings[0]


def test_node_with_a_key_opens_only_its_http_port():
    settings = single_node_settings(DATA | {"TIMEBALL_ADMIN_KEY": f"{KEY}\r\n"})
    (node,) = settings.nodes
    assert (node.http_bind.is_wildcard, node.http_bind.port) == (True, 7001)
    assert node.raft_bind.is_loopback
    assert settings.auth == single_node_settings(DATA | {"TIMEBALL_ADMIN_KEY": KEY}).auth
    assert [key.role for key in settings.auth.keys] == ["admin"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("TIMEBALL_ADMIN_KEY", x) for x in ("", "hunter2", f'"{KEY}"', f"{KEY} x", f"{KEY}é")),
        *(("PORT", x) for x in ("", "0", "65536", "$PORT", "tcp://10.0.0.1:7001", "8080.0")),
        *(("TIMEBALL_DATA_DIR", x) for x in (" ", "'/data'", "${VOLUME}/data", "/data # disk")),
    ],
)
def test_invalid_variable_is_named_but_not_quoted(name, value):
    with pytest.raises(ConfigError) as raised:
        single_node_settings(DATA | {name: value})
    assert raised.value.field == name
    assert KEY not in str(raised.value)


@click.command()
@click.option("--config", envvar="TIMEBALL_CONFIG", type=click.Path(path_type=Path))
@click.option("--node", envvar="TIMEBALL_NODE")
def chosen(config, node):
    click.echo(choose_node(config, node)[0].has_file)


def test_variables_are_used_only_if_no_node_and_no_existing_file_is_named(tmp_path):
    file = tmp_path / "timeball.toml"
    image = {"TIMEBALL_CONFIG": str(file), "TIMEBALL_DATA_DIR": str(tmp_path)}

    def run(*arguments, **more):
        return CliRunner().invoke(chosen, arguments, env=image | more)

    assert run().output == "False\n"
    assert isinstance(run(TIMEBALL_NODE="a").exception, ConfigError)  # its file is not mounted
    assert "--node" in run("--config", str(file)).output
    assert "TIMEBALL_DATA_DIR" in run(TIMEBALL_DATA_DIR=None).output
    file.touch()
    assert "--node" in run().output
