"""The address of a directory, and its optional settings file."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from support.building import ROOT
from timeball.client.api.connection import parse_urls
from timeball.cluster.config import ConfigError
from timeball.cluster.config.directory import directory_settings
from timeball.cluster.directory.node import MEMORY_MIB


@pytest.fixture(autouse=True)
def _in_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))


def test_spellings_of_a_directory_give_one_address():
    Path("link").symlink_to("jobs")
    jobs = Path.cwd() / "jobs"
    for url in (
        "dir:jobs",
        " dir:./jobs/\n",
        ["dir:~/jobs"],
        "dir:link",
        f"dir://{jobs}",
        Path("jobs"),
    ):
        assert parse_urls(url) == [f"dir:{jobs}"]


@pytest.mark.parametrize(
    "url", ["dir:", "dir://jobs", "dir:a,dir:b", ["http://a", "dir:b"], "data/jobs"]
)
def test_wrong_address_is_refused(url):
    with pytest.raises(ValueError, match="directory"):
        parse_urls(url)


def test_guide_shows_the_defaults():
    default = directory_settings("/jobs")
    guide = (ROOT / "docs/guides/directory-in-production.md").read_text("utf-8")
    Path("settings.toml").write_text(re.search("```toml(.*?)```", guide, re.DOTALL)[1])
    process = replace(default.process, memory_mib=MEMORY_MIB)
    assert directory_settings("/jobs") == replace(default, process=process)


@pytest.mark.parametrize(
    "text", ["[tls]", "limits = 1", "[process]\ndata_dir = 'b'", "[archive]\nmax_bytes = 1 GB"]
)
def test_wrong_setting_is_refused(text):
    Path("settings.toml").write_text(text)
    with pytest.raises(ConfigError, match=r"settings\.toml"):
        directory_settings("/jobs")
