"""Environment variables and listen addresses in the configuration, and `timeball config check`."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from timeball._system import files
from timeball.client.cli import main
from timeball.cluster.config import Address, ConfigError, parse_settings

PATH = Path("/etc/timeball.toml")
SECRET = "0123456789abcdef"


def text(secret=SECRET, node="", tables=""):
    return f"""
name = "harbour"
secret = '{secret}'
[[nodes]]
name = "a"
raft = "127.0.0.1:7101"
http = "127.0.0.1:7001"
{node}
{tables}
"""


@pytest.mark.parametrize(
    ("written", "secret"),
    [
        ("${S}", SECRET),
        ("x-${S}-${S}", f"x-{SECRET}-{SECRET}"),
        ("${S:-other}", SECRET),
        ("${UNSET:-fallback}", "fallback"),
        ("${EMPTY:-fallback}", "fallback"),
        ("${UNSET:-}", ""),
        ("${FROM_FILE}", SECRET),
        ("${TOML}", '"\\\n[limits] ${S}'),
        ("$${S}", "${S}"),
    ],
)
def test_environment_references_are_expanded_once_and_stay_strings(written, secret):
    environ = {"S": SECRET, "EMPTY": "", "FROM_FILE": f"{SECRET}\n", "TOML": '"\\\n[limits] ${S}'}
    settings = parse_settings(text(written), PATH, environ)
    assert (settings.secret, settings.warnings) == (secret.encode(), ())


@pytest.mark.parametrize("secret", ["pa$$word$", "$2b$12$abcdefgh", "a$S", "a${b", "}${"])
def test_dollar_signs_outside_environment_references_stay_literal(secret):
    settings = parse_settings(text(secret), PATH, {"S": "x"})
    assert (settings.secret, settings.warnings) == (secret.encode(), ())


@pytest.mark.parametrize(
    "secret", ["$HUNTER", "${HUNTER", "${ HUNTER }", "${HUNTER:?}", "$(HUNTER)"]
)
def test_mistyped_environment_reference_stays_literal_and_warns_without_quoting_it(secret):
    settings = parse_settings(text(secret), PATH, {"HUNTER": "x"})
    assert settings.secret == secret.encode()
    (warning,) = settings.warnings
    assert warning.startswith("secret: the value is used literally")
    assert "HUNTER" not in warning


@pytest.mark.parametrize(
    ("environ", "message"),
    [({}, "not set"), ({"S": " "}, "empty"), ({"S": "\udcff"}, "not UTF-8")],
)
def test_environment_variable_without_a_usable_value_is_an_error(environ, message):
    with pytest.raises(
        ConfigError, match=f"{PATH}: secret: the environment variable S is {message}"
    ):
        parse_settings(text("${S}"), PATH, environ)


def test_any_config_value_can_come_from_the_environment():
    tables = """
[process]
drain_ms = "${DRAIN}"
log_level = "${LEVEL:-WARN}"
data_dir = "${DATA:-/data/{node}}"
# "${IGNORED}"
"""
    document = 'queues = ["${QUEUE}"]' + text(node='http_listen = "${IP}"', tables=tables)
    settings = parse_settings(document, PATH, {"DRAIN": "1_500", "QUEUE": "7", "IP": "127.0.0.2"})
    assert (settings.process.drain_ms, settings.process.log_level) == (1500, "warning")
    assert settings.data_dir("a") == Path("/data/a")
    assert settings.queues == {"7"}
    assert settings.node("a").http_bind == Address("127.0.0.2", 7001)


@pytest.mark.parametrize("value", ["3s", "-1", "9" * 5000])
def test_invalid_environment_value_error_names_its_key_and_variable(value):
    with pytest.raises(ConfigError, match=r"drain_ms: Expected `int`.*environment: DRAIN"):
        parse_settings(text(tables='[process]\ndrain_ms = "${DRAIN}"'), PATH, {"DRAIN": value})


@pytest.mark.parametrize("environ", [{"HOME": "/home/x"}, {}])
def test_data_directory_that_an_earlier_release_left_unexpanded_is_still_used(tmp_path, environ):
    document = text(tables='[process]\ndata_dir = "${HOME}/{node}"')
    literal = tmp_path / "${HOME}" / "a"
    assert parse_settings(document, tmp_path / "t.toml", {"HOME": "/x"}).data_dir("a") == Path(
        "/x/a"
    )
    literal.mkdir(parents=True)
    settings = parse_settings(document, tmp_path / "t.toml", environ)
    assert settings.data_dir("a") == literal
    (warning,) = settings.warnings
    assert f"{literal} exists, so the path is used literally" in warning


@pytest.mark.parametrize(
    ("written", "address"),
    [("0.0.0.0", "0.0.0.0:7101"), ("[::]", "[::]:7101"), ("[::1]:9", "[::1]:9"), ("h:9", "h:9")],
)
def test_listen_address_does_not_change_advertised_addresses(written, address):
    settings = parse_settings(text(node=f'raft_listen = "{written}"'), PATH)
    node = settings.node("a")
    assert (str(node.raft_bind), str(node.raft)) == (address, "127.0.0.1:7101")
    assert node.http_bind == node.http


@pytest.mark.parametrize("written", ["7001", ":7001", "::", "", "*", "http://0.0.0.0", "h:0"])
def test_invalid_listen_address_error_shows_examples(written):
    with pytest.raises(ConfigError, match=r"nodes\[0\]\.http_listen: .* such as 0\.0\.0\.0"):
        parse_settings(text(node=f'http_listen = "{written}"'), PATH)


def test_two_listeners_cannot_share_an_address():
    with pytest.raises(ConfigError, match=r"http_listen: .* both listen on 127\.0\.0\.1:7101"):
        parse_settings(text(node='http_listen = "127.0.0.1:7101"'), PATH)


def test_listening_beyond_loopback_needs_a_secret():
    with pytest.raises(ConfigError, match=r"secret: 0\.0\.0\.0:7101 can be reached from outside"):
        parse_settings(text(secret="", node='raft_listen = "0.0.0.0"'), PATH)


def test_advertising_a_wildcard_to_other_nodes_is_a_warning():
    others = "".join(
        f'[[nodes]]\nname = "{name}"\nraft = "{name}:1"\nhttp = "{http}"\n'
        for name, http in (("b", "b:2"), ("c", "0.0.0.0:2"))
    )
    (warning,) = parse_settings(text(tables=f"{others}[auth]\nenabled = false"), PATH).warnings
    assert warning.startswith("nodes[2].http: other machines cannot connect to 0.0.0.0:2")


def test_two_spellings_of_one_address_are_refused():
    others = "".join(
        f'[[nodes]]\nname = "{name}"\nraft = "{name}:1"\nhttp = "{http}"\n'
        for name, http in (("b", "localhost:2"), ("c", "127.0.0.1:2"))
    )
    with pytest.raises(ConfigError, match=r"nodes: the address 127\.0\.0\.1:2 is used twice"):
        parse_settings(text(tables=others), PATH)


def check(*arguments, **environ):
    return CliRunner().invoke(main, ["config", "check", *map(str, arguments)], env=environ)


def test_config_check_prints_a_summary_without_the_secret_and_changes_nothing(tmp_path):
    file = tmp_path / "t.toml"
    file.write_text(text("${S}", node='http_listen = "127.0.0.2"'))
    for result in (
        check(file, S=SECRET),
        check("--config", file, "--node", "a", S=SECRET),
        check(TIMEBALL_CONFIG=str(file), S=SECRET),
    ):
        assert result.exit_code == 0, result.output
        assert "http://127.0.0.1:7001, listening on 127.0.0.2:7001" in result.stdout
        assert "api keys  not required" in result.stdout
        assert "hosts   only its own names" in result.stdout
        assert SECRET not in result.output
    assert list(tmp_path.iterdir()) == [file]


def test_config_check_reports_errors_and_warnings_by_exit_code(tmp_path):
    file = tmp_path / "t.toml"
    file.write_text(text("$S"))
    assert (check(file).exit_code, check(file, "--strict").exit_code) == (0, 1)
    assert f"Warning: {file}: secret: " in check(file).stderr
    (tmp_path / "data").touch()
    for result, message in (
        (check(), "give the configuration file"),
        (check(tmp_path / "missing"), "cannot be read"),
        (check(file, "--node", "z"), "no node is named 'z'"),
        (check(file, TIMEBALL_NODE="a"), "data is not a directory"),
    ):
        assert result.exit_code == 2
        assert message in result.stderr


def test_config_check_without_a_file_checks_the_variables_of_a_single_node(tmp_path, monkeypatch):
    missing = str(tmp_path / "missing")
    variables = {"TIMEBALL_DATA_DIR": str(tmp_path), "TIMEBALL_CONFIG": missing}  # as in the image
    monkeypatch.delenv("TIMEBALL_DISPOSABLE_DATA")
    monkeypatch.setattr(files, "file_system_type", lambda _: "ext4")
    assert "environment is valid" in check(**variables).stdout
    assert "cannot be read" in check("--config", missing, **variables).stderr
    monkeypatch.setattr(files, "file_system_type", lambda _: "overlay")
    refused = check(**variables)
    assert (refused.exit_code, "lost at the next deploy" in refused.stderr) == (2, True)


@pytest.mark.parametrize(
    ("issuer", "who", "is_needed"),
    [
        ("https://sts.windows.net/1/", "people = ['ann@example.com']", True),
        ("https://sts.windows.net/1/", "people = ['*']", False),
        ("https://sts.windows.net/1/", "groups = ['ops']", False),
        ("https://example.okta.com/", "people = ['ann@example.com']", False),
    ],
)
def test_config_check_names_the_claim_that_entra_must_send(tmp_path, issuer, who, is_needed):
    tables = f"""
[[auth.keys]]
name = "admin"
role = "admin"
sha256 = "{"0" * 64}"
[auth.sso]
issuer = "{issuer}"
audience = "timeball"
keys_file = "keys.json"
[[auth.sso.grants]]
role = "read"
{who}
"""
    (file := tmp_path / "t.toml").write_text(text(tables=tables))
    result = check(file)
    assert result.exit_code == 0, result.output
    assert ("xms_edov" in result.stdout) == is_needed
    assert "hosts" not in result.stdout
