"""`timeball cert` renews certificates and rotates the CA without breaking trust."""

import os
import stat

import pytest
from cryptography import x509

from support.certificates import authority_of, connect, install, sign, tls_settings
from support.commands_on_files import contents, timeball
from timeball.cluster.tls import pem
from timeball.cluster.tls.authority import Authority
from timeball.cluster.tls.node_tls import NodeTls


def test_certificate_renewal_keeps_extra_hosts_file_modes_and_other_nodes(tmp_path):
    settings = tls_settings(tmp_path)
    timeball("cert", "issue", "--config", settings.path, "--host", "jobs.example")
    files = settings.tls_files("a")
    os.chmod(files.key_file, 0o640)
    before = contents(tmp_path)
    timeball("cert", "issue", "--config", settings.path, "--node", "a")
    changed = {path for path, text in contents(tmp_path).items() if before.get(path) != text}
    assert changed == {files.cert_file, files.key_file}
    assert stat.S_IMODE(files.key_file.stat().st_mode) == 0o640
    tls = NodeTls(settings, "a")
    assert connect(tls, tls, "jobs.example")


def test_nodes_one_step_apart_trust_each_other_throughout_a_ca_rotation(tmp_path):
    settings = tls_settings(tmp_path)
    a, b, stale = (NodeTls(settings, name) for name in "abc")
    for step in ("add-ca", "issue", "prune-ca"):
        timeball("cert", step, "--config", settings.path)
        for node in (a, b):
            node.reload()
            assert node.reload_error is None
            assert connect(a, b, "b.test")
            assert connect(b, a, "a.test")
    with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
        connect(a, stale, "c.test")
    assert len(pem.read_certificates(tmp_path / "ca.pem")) == 1
    assert not (tmp_path / "ca.key.old").exists()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("prune-ca", "from an older CA"),
        ("add-ca", "a rotation is in progress"),
        ("issue --node a --node d", "no node is named 'd'"),
        ("issue --ca-key certs/a.key", "is not the key of any certificate"),
        ("issue --ca-key absent.key", "absent.key cannot be read"),
    ],
)
def test_a_refused_cert_command_changes_nothing(tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)
    config = tls_settings(tmp_path).path
    timeball("cert", "add-ca", "--config", config)
    before = contents(tmp_path)
    assert message in timeball("cert", *arguments.split(), "--config", config, code=2)
    assert contents(tmp_path) == before


def test_config_check_warns_of_an_unusable_certificate_without_being_given_its_node(tmp_path):
    settings = tls_settings(tmp_path)
    root = authority_of(settings)
    not_a_ca = Authority(*sign(root, x509.BasicConstraints(ca=False, path_length=None), name="x"))
    install(settings, "b", *not_a_ca.issue("test", settings.node("b")), not_a_ca.certificate)
    output = timeball("config", "check", settings.path, "--strict", code=1)
    assert "node b would not start" in output
    assert "basicConstraints=CA:TRUE" in output


def test_config_check_examines_the_certificate_of_the_given_node(tmp_path):
    config = tls_settings(tmp_path).path
    (tmp_path / "certs/b.key").unlink()
    assert "tls require" in timeball("config", "check", config, "--node", "a")
    assert "b.key cannot be read" in timeball("config", "check", config, "--node", "b", code=2)
