"""The configuration file: how it is read, and the error for each mistake."""

from pathlib import Path

import pytest

from timeball.cluster.config import (
    ConfigError,
    LimitsSection,
    Process,
    load_settings,
    parse_settings,
)
from timeball.cluster.state.schema.settings import ClusterSettings

PATH = Path("/etc/timeball.toml")
EXAMPLE = Path(__file__).parents[4] / "configs" / "three-nodes.toml"
HEAD = """
name = "harbour"
secret = "0123456789abcdef"
"""
NODES = """
[[nodes]]
name = "a"
raft = "127.0.0.1:7101"
http = "127.0.0.1:7001"
[[nodes]]
name = "b"
raft = "127.0.0.1:7102"
http = "127.0.0.1:7002"
[[nodes]]
name = "c"
raft = "127.0.0.1:7103"
http = "[::1]:7003"
"""


def test_complete_config_file_is_parsed() -> None:
    settings = parse_settings(HEAD + NODES, PATH)
    assert settings.name == "harbour"
    assert settings.secret == b"0123456789abcdef"
    assert [node.name for node in settings.nodes] == ["a", "b", "c"]
    assert settings.node("c").http.host == "::1"
    assert settings.node("c").http_url == "http://[::1]:7003"
    assert settings.queues is None
    assert settings.data_dir("a") == Path("/etc/data/a")


def test_even_number_of_nodes_is_allowed_with_a_warning() -> None:
    settings = parse_settings(HEAD + NODES.partition('[[nodes]]\nname = "c"')[0], PATH)
    assert [warning.partition(";")[0] for warning in settings.warnings] == [
        "nodes: 2 nodes survive no more failures than 1"
    ]


def test_file_of_a_joining_node_names_the_cluster_id() -> None:
    settings = parse_settings(f'{HEAD}join = true\ncluster_id = "{"0f" * 16}"{NODES}', PATH)
    assert (settings.join, settings.cluster_id) == (True, "0f" * 16)


def test_default_config_limits_equal_the_replicated_state_defaults() -> None:
    # The state's own defaults decide how old journals are applied, so this one could not rise.
    assert LimitsSection().for_state() == ClusterSettings(max_pending=50_000_000)


def test_example_config_is_valid(tmp_path: Path) -> None:
    config = tmp_path / "three-nodes.toml"
    config.write_text(EXAMPLE.read_text("utf-8"), "utf-8")
    settings = load_settings(config, {"ADMIN_KEY_SHA256": "ab" * 32})
    assert settings.tls.mode == "require"
    assert settings.auth is not None
    assert settings.warnings == ()
    assert settings.limits == LimitsSection()
    assert settings.data_dir("b") == Path("/var/lib/timeball/b")


def test_example_config_mentions_every_setting() -> None:
    lines = EXAMPLE.read_text("utf-8").splitlines()
    mentioned = {line.removeprefix("# ").partition(" = ")[0] for line in lines if " = " in line}
    for table in (LimitsSection, Process):
        assert set(table.__struct_fields__) <= mentioned
    assert {"name", "queues", "raft", "http", "raft_listen", "http_listen"} <= mentioned


def test_a_secret_file_is_stripped_and_never_expanded(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("${A_SECRET_IN_A_FILE}\n")
    settings = parse_settings('name = "x"\nsecret_file = "secret"\n' + NODES, tmp_path / "t.toml")
    assert settings.secret == b"${A_SECRET_IN_A_FILE}"


@pytest.mark.parametrize(
    ("text", "field", "detail"),
    [
        ('secret = "0123456789abcdef"\n' + NODES, "name", "required field is missing"),
        (HEAD, "nodes", "required field is missing"),
        (HEAD + "colour = 1\n" + NODES, "colour", "unknown key"),
        (HEAD + NODES + "port = 1\n", "nodes[2].port", "unknown key"),
        (HEAD + NODES + "[limits]\nkeep_dead = true\n", "limits.keep_dead", "Expected `int`"),
        (HEAD + NODES + "[limits]\nkeep_dead = -1\n", "limits.keep_dead", ">= 0"),
        (HEAD + NODES + '[process]\nlog_level = "loud"\n', "process.log_level", "'loud'"),
        (HEAD + NODES + '[process]\ndata_dir = "here"\n', "process.data_dir", "{node}"),
        (HEAD + "queues = []\n" + NODES, "queues", "no queue"),
        (HEAD + 'queues = ["a b"]\n' + NODES, "queues[0]", "letters, digits"),
        (HEAD + 'secret_file = "s"\n' + NODES, "secret", "either secret or secret_file"),
        (HEAD + NODES.replace('name = "b"', 'name = "a"'), "nodes", "name a is used twice"),
        (HEAD + NODES.replace("7102", "7001"), "nodes", "address 127.0.0.1:7001 is used twice"),
        (HEAD + NODES.replace("127.0.0.1:7102", "7102"), "nodes[1].raft", "not host:port"),
        (HEAD + NODES.replace(":7102", ":0"), "nodes[1].raft", "not host:port"),
        (HEAD + NODES.replace("127.0.0.1:7102", "a..b:7102"), "nodes[1].raft", "not host:port"),
        (HEAD + NODES.replace("127.0.0.1:7102", "\\u0000:7102"), "nodes[1].raft", "not host:port"),
        (HEAD + NODES.replace("127.0.0.1:7102", "x" * 64 + ":1"), "nodes[1].raft", "not host:port"),
        (
            HEAD + NODES + '[process]\ndata_dir = "\\u0000{node}"',
            "process.data_dir",
            "Expected `str",
        ),
        (NODES.join(['name = "x"\nsecret_file = "\\u0000"', ""]), "secret_file", "Expected `str"),
        (HEAD + NODES.replace(":7102", ":65536"), "nodes[1].raft", "not host:port"),
        (HEAD + "nodes = []", "nodes", "for each node"),
        (HEAD + "join = true" + NODES, "cluster_id", "join = true needs it"),
        (HEAD + 'cluster_id = "harbour"' + NODES, "cluster_id", "32 hex digits"),
        (HEAD.replace("0123456789abcdef", "short") + NODES, "secret", "at least 16"),
        (NODES.replace("127.0.0.1:7101", "10.0.0.1:7101"), "name", "missing"),
    ],
)
def test_config_error_names_the_file_and_field(text: str, field: str, detail: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_settings(text, PATH)
    assert caught.value.field == field
    assert detail in caught.value.detail
    assert str(caught.value) == f"{PATH}: {field}: {caught.value.detail}"
    assert "\n" not in str(caught.value)


def test_node_on_a_public_address_requires_a_secret() -> None:
    one = 'name = "x"\n[[nodes]]\nname = "a"\nraft = "127.0.0.1:1"\nhttp = "127.0.0.1:2"\n'
    assert parse_settings(one, PATH).secret == b""
    with pytest.raises(ConfigError, match=r"0\.0\.0\.0:2 can be reached from outside"):
        parse_settings(one.replace("127.0.0.1:2", "0.0.0.0:2"), PATH)


def test_unknown_node_name_error_lists_the_configured_nodes() -> None:
    with pytest.raises(ConfigError, match="no node is named 'd'; the nodes are a, b, c"):
        parse_settings(HEAD + NODES, PATH).node("d")


def test_missing_or_unparsable_config_and_secret_files_are_named_in_the_error(
    tmp_path: Path,
) -> None:
    missing = tmp_path / "none.toml"
    with pytest.raises(ConfigError, match=r"none\.toml: cannot be read: no such file"):
        load_settings(missing)
    broken = tmp_path / "broken.toml"
    broken.write_text("name = \n")
    with pytest.raises(ConfigError, match="is not valid TOML"):
        load_settings(broken)
    config = tmp_path / "config.toml"
    config.write_text('name = "x"\nsecret_file = "secret"\n' + NODES)
    with pytest.raises(ConfigError, match=r"secret_file: .*secret: no such file"):
        load_settings(config)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_config_file_may_have_crlf_line_ends_and_a_byte_order_mark(tmp_path, encoding) -> None:
    text = HEAD + NODES + '[process]\nlog_level = "INFO"  # or WARN\n'
    (tmp_path / "t.toml").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    assert load_settings(tmp_path / "t.toml").process.log_level == "info"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("secret = hunter2\n", "line 1, column 10"),
        ("name = \u201cx\u201d\n", "line 1, column 8"),
        ('name = "x"\nname = "y"\n', "overwrite.*line 2"),
        ('secret_file = "C:\\Users"\n', "line 1"),
        (HEAD + NODES + 'queues = ["a"]\n', "it belongs at the top of the file"),
        (HEAD + NODES + "[limits]\nkeep_daed = 1\n", "did you mean 'keep_dead'"),
        (HEAD + NODES + '[limits]\nkeep_finished_ms = "7d"\n', "keep_finished_ms: Expected `int`"),
        ('name = "x"\nsecret = 22222222\n', "secret: Expected `str.*got `int`"),
    ],
)
def test_config_error_does_not_reveal_the_secret(text, message) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        parse_settings(text, PATH)
    assert "hunter2" not in str(caught.value)
