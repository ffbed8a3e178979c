"""Everything that a release offered is still offered (see docs/reference/compatibility.md)."""

from __future__ import annotations

import dataclasses
import functools
from collections import namedtuple

import msgspec
import pytest

from compatibility import facts, python_interface, recorded_releases, server_interface
from timeball.client import messages

each_release = pytest.mark.parametrize(
    "release", recorded_releases.releases(), ids=lambda path: path.name
)


@functools.cache
def current_facts(part: str) -> facts.Interface:
    return server_interface.STATIC[part]()


def test_at_least_one_release_interface_is_recorded():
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
        recorded_releases.write(tmp_path / name, "cli", content)
    assert {name: recorded_releases.read(tmp_path / name, "cli") for name in contents} == contents
    stored = facts.read(tmp_path / "0.10.0/cli.json")
    assert stored == {"changed": ["c"], "added": [], "dropped": None}
    assert list((tmp_path / "0.10.1").iterdir()) == []
    with pytest.raises(ValueError, match=r"cannot be recorded after 0\.11\.0"):
        recorded_releases.write(tmp_path / "0.10.1", "cli", {})


@each_release
def test_released_python_names_and_arguments_still_exist(release):
    released = recorded_releases.read(release, "python")
    released.pop("timeball.client:TaskJob.state", None)  # it only raised an error with a hint
    # These keyword-only fields follow those of `NewJob`, so each new option of a job moves them.
    step, moved = "timeball.client:NewStep", ("field 22: after", "field 23: when")
    if step in released:
        released[step] = [fact for fact in released[step] if fact not in moved]
    names = [name for name in released if "." not in name.partition(":")[2]]
    # An object is described under its first name, and each later name refers to that.
    names.sort(key=lambda name: "".join(released[name]).startswith(python_interface.ALIAS))
    current = python_interface.describe(names)
    for name in names:  # before 0.19.4, only the name of a struct was recorded
        if not released[name] and any(x.startswith("field ") for x in current.get(name, ())):
            released[name] = current[name]
    changes = facts.breaking_changes(released, current)
    assert not changes, "\n".join(changes)


@each_release
@pytest.mark.parametrize("part", server_interface.STATIC)
def test_released_commands_routes_settings_and_stored_fields_still_exist(release, part):
    released = recorded_releases.read(release, part)
    # These only read the leading fields of the state's records, which are listed themselves.
    released = {name: one for name, one in released.items() if not name.startswith("archive._")}
    changes = facts.breaking_changes(released, current_facts(part))
    assert not changes, "\n".join(changes)


@each_release
def test_request_field_added_after_a_release_is_sent_only_when_it_is_set(release):
    """A server of that release rejects a field that it does not know, even if it is null."""
    released = recorded_releases.read(release, "http")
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


RECORDS = {
    "struct": lambda fields: msgspec.defstruct("Example", [(name, int, 0) for name in fields]),
    "keyword struct": lambda fields: msgspec.defstruct(
        "Example", [(name, int, 0) for name in fields], kw_only=True
    ),
    "dataclass": lambda fields: dataclasses.make_dataclass(
        "Example", [(name, int, 0) for name in fields]
    ),
    "named tuple": lambda fields: namedtuple("Example", fields, defaults=[0] * len(fields)),
}


@pytest.mark.parametrize("kind", RECORDS)
def test_field_may_be_added_only_at_the_end(monkeypatch, kind):
    name = "timeball.client:Example"

    def describe(*fields):
        monkeypatch.setattr("timeball.client.Example", RECORDS[kind](fields), raising=False)
        return python_interface.describe([name])

    released = describe("a", "b")
    assert facts.breaking_changes(released, describe("a", "b", "new")) == []
    moved = facts.breaking_changes(released, describe("a", "new", "b"))
    assert f"{name}: no longer true: field 1: b" in moved


def test_field_positions_of_the_latest_release_are_recorded():
    released = recorded_releases.read(recorded_releases.releases()[-1], "python")
    assert "position 23: internal_records" in released["timeball.client:ExecutionView"]


def test_interface_comparison_reports_a_removed_name_or_module():
    released = {"timeball.client:Gone": [], "timeball.client.gone:Client": []}
    changes = facts.breaking_changes(released, python_interface.describe(released))
    assert changes == [f"{name}: removed" for name in released]
