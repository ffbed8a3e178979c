"""What differs between systems has one home, and each system installs only what it needs."""

import ast
import re
import runpy
import sys
import tomllib

import pytest
from packaging.requirements import Requirement

from support.building import ROOT

PORTABLE = ("cluster", "wheel", "client/transport", "client/testing")
MODULES = "fcntl resource termios pwd grp uvloop winloop psutil msvcrt winreg _winapi platform"
NAMES = re.compile(
    r"""
    sys\.platform | os\.(name|uname) | .*\.WINDOWS | ctypes\.(CDLL|WinDLL) | socket\.AF_UNIX
    | os\.(open|replace|rename|pread|pwrite|fsync|fdatasync|statvfs|sysconf|set_blocking|nice)
    | os\.(fork|setsid|killpg|get(e?[ug]id)|f?chown|fchmod|fwalk|O_(CLOEXEC|DIRECTORY|NOFOLLOW))
    | signal\.(SIG(?!TERM|INT|_).*|setitimer|pthread_.*)
    | .*\.(add_signal_handler|create_unix_connection|create_unix_server|UnixConnector)
    | (has|get)attr\((os|signal|socket),.*
    """,
    re.VERBOSE,
)


def differences(source):
    """Return the lines of a module that depend on the system."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names = [each.name for each in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [node.module]
            names += [f"{node.module}.{each.name}" for each in node.names]
        elif isinstance(node, ast.Attribute):
            names = [f"{getattr(node.value, 'id', '')}.{node.attr}"]
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("hasattr", "getattr"):
            names = [ast.unparse(node)]
        else:
            continue
        if any(name in MODULES.split() or NAMES.fullmatch(name) for name in names):
            found.append(node.lineno)
    return found


def test_node_and_transport_leave_the_differences_to_the_system_package():
    paths = [path for folder in PORTABLE for path in (ROOT / folder).rglob("*.py")]
    assert len(paths) > 200
    assert [
        f"{path.relative_to(ROOT)}:{line}"
        for path in paths
        for line in differences(path.read_text("utf-8"))
    ] == []


def test_only_the_system_package_creates_a_directory_for_its_owner_alone():
    """On Windows, the owner may be the group Administrators; see `users.create_private`."""
    paths = [path for folder in PORTABLE for path in (ROOT / folder).rglob("*.py")]
    assert [x for x in paths if re.search(r"mkdir\(.*0o700", x.read_text("utf-8"))] == []


@pytest.mark.parametrize(
    "source",
    [
        "import fcntl",
        "from resource import getrlimit",
        "from os import fork",
        "sys.platform.startswith('win')",
        "x = _system.WINDOWS",
        "from timeball._system import WINDOWS",
        "hasattr(os, 'fork')",
        "signal.SIGKILL",
    ],
)
def test_the_check_finds(source):
    assert differences(source)


@pytest.mark.parametrize(
    ("platform", "wanted"),
    [("linux", {"uvloop"}), ("darwin", {"uvloop"}), ("win32", {"winloop", "psutil"})],
)
def test_each_system_installs_its_own_libraries(platform, wanted):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]

    def installed(lines):
        requirements = map(Requirement, lines)
        system = {"sys_platform": platform}
        return {x.name for x in requirements if x.marker is None or x.marker.evaluate(system)}

    server = installed(project["optional-dependencies"]["server"])
    assert server & {"uvloop", "winloop", "psutil"} == wanted
    # A worker needs all the zones of the nodes, and Debian 13 lacks those such as Asia/Calcutta.
    assert "tzdata" in installed(project["dependencies"])


def test_compiled_core_refuses_on_windows(monkeypatch):
    main = runpy.run_path(str(ROOT / "setup.py"))["main"]
    monkeypatch.setenv("TIMEBALL_COMPILE", "1")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        with pytest.raises(SystemExit, match="not available on Windows"):
            main()
