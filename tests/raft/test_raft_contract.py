"""Pins the engine library: its version, its file, and each private name that the adapter uses.

When this fails after an upgrade, read the library's changes and check each override against the
new text: what calls it, with what arguments, and whether a new path leads around it. The tests by
fault id tell whether the safety rules still hold; only then renew the pins.
"""

import hashlib
import inspect
import re
import socket
from importlib.metadata import version
from pathlib import Path

import pysyncobj
import pysyncobj.syncobj
import pysyncobj.transport

from timeball.cluster import raft
from timeball.cluster.raft.core.pysyncobj_adapter import PySyncObjAdapter, _Link, _Log

VERSION = "0.3.17"
SHA256 = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"

READ_OR_SET = {
    "raftState",
    "raftCurrentTerm",
    "votedForNodeId",
    "raftLeader",
    "raftCommitIndex",
    "raftLastApplied",
    "raftLog",
    "needLoadDumpFile",
}
CALLED = {"setState", "setCurrentTerm"}
OVERRIDDEN = {
    "onMessageReceived": ["node", "message"],
    "onNodeConnected": ["node"],
    "onNodeDisconnected": ["node"],
}
DISABLED = {"sendAppendEntries", "applyLogEntries", "tryLogCompaction", "loadDumpFile"}
OVERRIDDEN_PLAIN = {"_onTick", "_checkCommandsToApply", "_applyCommand"}
DIRECTORY = Path(raft.__file__).parent
ADAPTER = DIRECTORY / "core" / "pysyncobj_adapter.py"


def library_source() -> str:
    return Path(pysyncobj.syncobj.__file__).read_text()


def test_pysyncobj_version_and_source_hash_match_the_pins():
    assert version("pysyncobj") == VERSION
    assert hashlib.sha256(library_source().encode()).hexdigest() == SHA256


def test_adapter_uses_exactly_the_pinned_private_pysyncobj_names():
    used = set(re.findall(r"_SyncObj__(\w+)", ADAPTER.read_text()))
    assert used == READ_OR_SET | CALLED | DISABLED | set(OVERRIDDEN)


def test_each_pinned_private_name_still_exists_in_pysyncobj():
    source = library_source()
    for name in READ_OR_SET:
        assert f"self.__{name} = " in source
    for name in CALLED | DISABLED | set(OVERRIDDEN):
        assert f"def __{name}(self" in source
        assert hasattr(pysyncobj.SyncObj, f"_SyncObj__{name}")
    for name in OVERRIDDEN_PLAIN:
        assert name in vars(pysyncobj.SyncObj)
        assert name in vars(PySyncObjAdapter)


def test_each_override_accepts_the_arguments_that_pysyncobj_passes():
    for name, arguments in OVERRIDDEN.items():
        private = f"_SyncObj__{name}"
        for owner in (pysyncobj.SyncObj, PySyncObjAdapter):
            signature = inspect.signature(vars(owner)[private])
            assert list(signature.parameters)[1:] == arguments


def test_only_the_adapter_imports_pysyncobj():
    for path in DIRECTORY.rglob("*.py"):
        if path != ADAPTER:
            text = path.read_text()
            assert "import pysyncobj" not in text
            assert "from pysyncobj" not in text
            assert "_SyncObj__" not in text


def test_pysyncobj_keeps_the_extension_points_that_the_adapter_uses():
    source = library_source()
    assert "self._poller = createPoller" in source
    assert "if transport is not None:" in source
    assert pysyncobj.syncobj._RAFT_STATE.FOLLOWER == 0
    assert pysyncobj.syncobj._RAFT_STATE.CANDIDATE == 1
    assert pysyncobj.syncobj._RAFT_STATE.LEADER == 2
    for name in ("_onMessageReceived", "_onNodeConnected", "_onNodeDisconnected", "send"):
        assert hasattr(pysyncobj.transport.Transport, name)
    assert {"__getitem__", "__len__", "setCurrentTerm", "_destroy"} <= set(vars(_Log))
    assert "send" in vars(_Link)


def test_no_pickle_is_used_by_the_consensus_layer():
    for path in DIRECTORY.rglob("*.py"):
        assert not re.search(r"^\s*(import|from) .*pickle", path.read_text(), re.MULTILINE)


def test_the_socket_module_still_converts_addresses() -> None:
    """A user's test cluster runs in their process, beside libraries such as psutil."""
    packed = socket.inet_pton(socket.AF_INET, "127.0.0.1")
    assert socket.inet_ntop(socket.AF_INET, packed) == "127.0.0.1"
