"""URLs, API key and CA file: where they come from, and that errors never contain the key."""

import os
import traceback

import click
import pytest
from click.testing import CliRunner

from support.client_relay import CERTIFICATE
from timeball._system import WINDOWS
from timeball.client import DEFAULT_URLS, Client, InsecureKeyWarning, SyncClient, Worker
from timeball.client.api.connection import resolve
from timeball.client.cli import main

KEY = "tb_0123456789abcdefghijklmnopqrstuvwxyzABCD"
URL = "http://127.0.0.1:1"


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch):
    for name in ("URLS", "API_KEY", "API_KEY_FILE", "CA_FILE"):
        monkeypatch.delenv(f"TIMEBALL_{name}", raising=False)


def test_connection_arguments_override_the_environment(monkeypatch):
    assert Client().connection_settings.urls == DEFAULT_URLS
    monkeypatch.setenv("TIMEBALL_URLS", "https://a:1, https://b:2 https://c:3/")
    monkeypatch.setenv("TIMEBALL_API_KEY", KEY)
    monkeypatch.setenv("TIMEBALL_CA_FILE", str(CERTIFICATE))
    for client in (Client(), SyncClient().stepped, Worker().client):
        settings = client.connection_settings
        assert settings.urls == ("https://a:1", "https://b:2", "https://c:3")
        assert (settings.api_key, settings.trust.ca_file) == (KEY, CERTIFICATE)
    settings = Worker(urls=URL, api_key="other", ca_file="").client.connection_settings
    assert (settings.urls, settings.api_key, settings.trust.ca_file) == ((URL,), "other", None)
    assert Client(api_key="").connection_settings.api_key is None


def test_worker_given_a_client_rejects_a_separate_api_key():
    with pytest.raises(TypeError, match="to Client, not Worker"):
        Worker(Client(), api_key=KEY)


def test_api_key_is_not_sent_to_the_default_addresses(monkeypatch):
    monkeypatch.setenv("TIMEBALL_API_KEY", KEY)
    monkeypatch.setenv("TIMEBALL_URLS", "")
    with pytest.raises(ValueError, match="no node URL is"):
        Client()


@pytest.mark.parametrize(
    "saved",
    [
        KEY.encode(),
        f"{KEY}\n".encode(),
        f"{KEY}\r\n".encode("utf-8-sig"),
        f"# für die CI\n\n  {KEY}\t\n\n".encode(),
    ],
    ids=["bare", "newline", "bom-crlf", "comment"],
)
def test_key_file_is_read_in_common_encodings_and_line_endings(tmp_path, monkeypatch, saved):
    (file := tmp_path / "admin.key").write_bytes(saved)
    assert resolve(URL, api_key_file=file).api_key == KEY
    monkeypatch.setenv("TIMEBALL_API_KEY_FILE", str(file))
    assert resolve(URL).api_key == KEY


@pytest.mark.parametrize("setting", ["api_key_file", "ca_file"])
def test_file_in_utf16_is_refused_by_name(tmp_path, setting):
    (file := tmp_path / "saved").write_text(KEY, "utf-16")
    with pytest.raises(ValueError, match=r"UTF-16.*save the file as UTF-8"):
        resolve(URL, **{setting: file}).trust.context()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "latin-1"])
def test_ca_file_is_read_in_common_encodings(tmp_path, encoding):
    text = "Aussteller: Müller\n" + CERTIFICATE.read_text().strip()
    (file := tmp_path / "ca.pem").write_bytes(text.replace("\n", " \r\n  ").encode(encoding))
    assert resolve(URL, ca_file=file).trust.context().cert_store_stats()["x509"] == 1


BAD = [
    ({"api_key": f'"{KEY}"'}, "is malformed"),
    ({"api_key": f"Bearer {KEY}"}, "is malformed"),
    ({"api_key": f"{KEY}\r\nHost: elsewhere"}, "is malformed"),
    ({"api_key": "two.key"}, "is the name of a file"),
    ({"api_key": KEY, "api_key_file": "two.key"}, "use only one"),
    ({"api_key_file": "missing.key"}, "'missing.key': No such file"),
    ({"api_key_file": KEY}, "looks like an API key"),
    ({"api_key_file": "empty"}, "one line with the key, but has 0"),
    ({"api_key_file": "two.key"}, "one line with the key, but has 2"),
    ({"api_key_file": "."}, "Permission denied" if WINDOWS else "Is a directory"),
    ({"ca_file": "missing.pem"}, "'missing.pem': " + ("" if WINDOWS else "No such file")),
    ({"ca_file": "two.key"}, "contains no PEM certificate"),
    ({"ca_file": "damaged.pem"}, "is damaged"),
    ({"urls": KEY}, "not an http or https URL"),
    ({"urls": f"{URL}?key={KEY}"}, "must not have a query"),
]


@pytest.mark.parametrize(("arguments", "message"), BAD, ids=range(len(BAD)))
def test_connection_setting_errors_do_not_reveal_the_api_key(
    tmp_path, monkeypatch, arguments, message
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "empty").write_text("\n")
    (tmp_path / "two.key").write_text(f"{KEY}\n{KEY}\n")
    (tmp_path / "damaged.pem").write_text(CERTIFICATE.read_text().replace("MII", "AAA"))
    arguments = {"urls": URL, **arguments}
    with pytest.raises(ValueError, match=message) as caught:
        SyncClient(**arguments)
    assert KEY not in "".join(traceback.format_exception(caught.value))
    flags = [f"--{name.replace('_', '-').rstrip('s')}={value}" for name, value in arguments.items()]
    result = CliRunner().invoke(main, ["job", "list", *flags])
    assert result.exit_code == 2
    assert message in " ".join(result.output.split())
    assert KEY not in result.output


def test_reprs_hide_the_api_key():
    assert KEY not in repr(vars(Client(URL, api_key=KEY)))


def test_api_key_over_plain_http_to_a_remote_host_warns():
    with pytest.warns(InsecureKeyWarning, match="unencrypted to http://a.test:1, where") as caught:
        SyncClient("http://a.test:1,https://b.test:1", api_key=KEY)
    assert [warning.filename for warning in caught] == [__file__]
    # Any warning is an error in this suite.
    Client("http://localhost:1,http://[::1]:1,http://127.0.0.2:1", api_key=KEY)
    Client("http://a.test:1")


def test_a_key_file_and_a_ca_file_may_be_pipes():
    pipes = [os.pipe(), os.pipe()]
    for (_, writer), data in zip(pipes, (KEY.encode(), CERTIFICATE.read_bytes()), strict=True):
        os.write(writer, data)
        os.close(writer)
    key_file, ca_file = (f"/dev/fd/{reader}" for reader, _ in pipes)
    settings = resolve(URL, api_key_file=key_file, ca_file=ca_file)
    assert settings.api_key == KEY
    assert settings.trust.context().cert_store_stats()["x509"] == 1
    for reader, _ in pipes:
        os.close(reader)


def commands(command, path=("timeball",)):
    yield " ".join(path), {flag for option in command.params for flag in option.opts}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), (*path, name))


def test_every_command_that_calls_a_cluster_takes_a_key_and_a_ca_file():
    calling = {name: flags for name, flags in commands(main) if "--url" in flags}
    assert {"timeball worker", "timeball job create"} <= calling.keys()
    for name, flags in calling.items():
        assert {"--api-key", "--api-key-file", "--ca-file"} <= flags, name
