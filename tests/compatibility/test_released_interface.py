"""What the previous release documented is still offered, and stored records keep their layout."""

import functools

import msgspec
import pytest

from compatibility import (
    facts,
    previous_interface,
    python_interface,
    recorded_releases,
    server_interface,
)
from timeball.client import messages

stored_records = functools.cache(server_interface.stored_records)


def test_the_first_release_is_recorded():
    assert "0.1.0" in [path.name for path in recorded_releases.releases()]


def test_release_stores_only_its_differences_and_is_read_in_full(tmp_path):
    contents = {
        "0.9.0": {"kept": ["a"], "changed": ["b"], "dropped": []},
        "0.10.0": {"kept": ["a"], "changed": ["c"], "added": []},
        "0.10.1": {"kept": ["a"], "changed": ["c"], "added": []},
        "0.11.0": {"dropped": []},
    }
    for name, content in contents.items():
        (tmp_path / name).mkdir()
        recorded_releases.write(tmp_path / name, "stored", content)
    assert {
        name: recorded_releases.read(tmp_path / name, "stored") for name in contents
    } == contents
    stored = facts.read(tmp_path / "0.10.0/stored.json")
    assert stored == {"changed": ["c"], "added": [], "dropped": None}
    assert list((tmp_path / "0.10.1").iterdir()) == []
    with pytest.raises(ValueError, match=r"cannot be recorded after 0\.11\.0"):
        recorded_releases.write(tmp_path / "0.10.1", "stored", {})


@pytest.mark.parametrize("release", recorded_releases.releases(), ids=lambda path: path.name)
def test_stored_records_of_every_release_keep_their_tags_and_fields(release):
    released = recorded_releases.read(release, "stored")
    # These only read the leading fields of the state's records, which are listed themselves.
    released = {name: one for name, one in released.items() if not name.startswith("archive._")}
    changes = facts.breaking_changes(released, stored_records())
    assert not changes, "\n".join(changes)


def test_documented_python_names_and_arguments_still_exist():
    names = [name for name in previous_interface.read("python") if "." not in name.split(":")[1]]
    previous_interface.check("python", python_interface.describe(names))


@pytest.mark.parametrize("part", server_interface.STATIC)
def test_commands_routes_and_settings_still_exist(part):
    previous_interface.check(part, server_interface.STATIC[part]())


def test_only_what_the_reference_shows_is_recorded():
    documented = python_interface.documented()
    assert {"timeball:App", "timeball.client:ExecutionContext.progress"} <= documented.keys()
    assert "timeball.client:ExecutionContext.add_output" not in documented
    assert "keyword urls" in documented["timeball.client:Client"]
    assert "keyword transport" not in documented["timeball.client:Client"]
    assert not [name for name in documented if name.startswith("timeball.wheel")]


def test_new_request_field_is_sent_only_when_it_is_set():
    """A node of the previous release rejects a field that it does not know, even if it is null."""
    released = previous_interface.read("http")
    always_sent = [
        f"{name}.{field.encode_name}"
        for name, kind in vars(messages).items()
        if name in released and isinstance(kind, type) and issubclass(kind, messages.Request)
        for field in msgspec.structs.fields(kind)
        if f"{name}.{field.encode_name}" not in released
        and field.default is not msgspec.UNSET
        and not kind.__struct_config__.omit_defaults
    ]
    assert not always_sent


def released_function(a, b=1, *, c=2): ...


async def now_async(a, b=1, *, c=2): ...


@pytest.mark.parametrize(
    ("replacement", "change"),
    [
        (lambda a, b=1: None, "no longer true: keyword c"),
        (lambda a, c=2, b=1: None, "no longer true: position 1: b"),
        (lambda a, *, b=1, c=2: None, "no longer true: position 1: b"),
        (lambda a, b, *, c=2: None, "now requires b"),
        (lambda a, b=1, *, c=2, d: None, "now requires d"),
        (now_async, "now requires await"),
        (lambda a=0, b=5, c=2, d=3: None, None),
    ],
)
def test_signature_comparison_reports_only_incompatible_changes(monkeypatch, replacement, change):
    name = "timeball.client:example"
    monkeypatch.setattr("timeball.client.example", released_function, raising=False)
    released = python_interface.describe([name])
    monkeypatch.setattr("timeball.client.example", replacement)
    changes = facts.breaking_changes(released, python_interface.describe([name]))
    assert changes == ([f"{name}: {change}"] if change else [])


def test_interface_comparison_reports_a_removed_name_or_module():
    released = {"timeball.client:Gone": [], "timeball.client.gone:Client": []}
    changes = facts.breaking_changes(released, python_interface.describe(released))
    assert changes == [f"{name}: removed" for name in released]
