"""Installs the external programs that slow tests run, pinned, under build/programs.

`make programs` installs all of them, and `program` installs a missing one on first use. Nothing
outside build/ is changed, and no privileges are needed. If a package cannot be installed, a program
of the same name on PATH is used.
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Literal, NamedTuple

CACHE = Path(__file__).resolve().parents[2] / "build" / "programs"


class Package(NamedTuple):
    source: Literal["debian", "conda-forge", "pypi", "npm"]
    name: str
    version: str
    """For Debian, the upstream version: its archive drops revisions that a fix has replaced."""
    libraries: tuple[str, ...] = ()
    """Packages from the same source that are installed beside it."""
    with_dependencies: bool = False
    """For Debian: also all the packages that it needs and that this system lacks."""

    @property
    def directory(self) -> Path:
        # A colon, as after a Debian epoch, would split the directory in LD_LIBRARY_PATH.
        return CACHE / f"{self.name}-{self.version.rpartition(':')[2]}"


_PROMETHEUS = Package("debian", "prometheus", "2.42.0")  # conda-forge's build lacks promtool
_PGBOUNCER = Package("debian", "pgbouncer", "1.18.0", ("libc-ares2", "libevent-2.1-7"))
_HAPROXY = Package(
    "debian", "haproxy", "2.6.12", ("liblua5.3-0", "libopentracing-c-wrapper0", "libopentracing1")
)
_MARIADB = Package("debian", "mariadb-server-core", "1:10.11", ("libaio1", "libnuma1", "liburing2"))
_LIBREOFFICE = Package("debian", "libreoffice-calc-nogui", "4:7.4.7", with_dependencies=True)
_OPENAPI_GENERATOR = Package("pypi", "openapi-generator-cli", "7.29.0")
_OPENAPI_PYTHON_CLIENT = Package("pypi", "openapi-python-client", "0.29.1")
# It needs an older TypeScript than the one in package.json.
_OPENAPI_TYPESCRIPT = Package("npm", "openapi-typescript", "7.13.0", ("typescript@5.9.3",))

PROGRAMS = {
    "haproxy": (_HAPROXY, "usr/sbin/haproxy"),
    "prometheus": (_PROMETHEUS, "usr/bin/prometheus"),
    "promtool": (_PROMETHEUS, "usr/bin/promtool"),
    "mariadbd": (_MARIADB, "usr/sbin/mariadbd"),
    "nginx": (Package("debian", "nginx", "1.22.1"), "usr/sbin/nginx"),
    "pgbouncer": (_PGBOUNCER, "usr/sbin/pgbouncer"),
    "soffice": (_LIBREOFFICE, "usr/lib/libreoffice/program/soffice"),
    "docker-compose": (Package("conda-forge", "docker-compose", "5.5.1"), "bin/docker-compose"),
    "weed": (Package("conda-forge", "seaweedfs", "4.18"), "bin/weed"),  # an S3 server
    "age": (Package("conda-forge", "age", "1.3.1"), "bin/age"),
    "geckodriver": (Package("conda-forge", "geckodriver", "0.37.1"), "bin/geckodriver"),
    "oauth2-proxy": (Package("conda-forge", "oauth2-proxy", "7.15.1"), "bin/oauth2-proxy"),
    "go": (Package("conda-forge", "go-nocgo", "1.26.3"), "bin/go"),  # needs no C compiler
    "java": (Package("conda-forge", "openjdk", "21.0.10"), "bin/java"),
    "openapi-generator-cli": (_OPENAPI_GENERATOR, "bin/openapi-generator-cli"),
    "openapi-python-client": (_OPENAPI_PYTHON_CLIENT, "bin/openapi-python-client"),
    "openapi-typescript": (_OPENAPI_TYPESCRIPT, "node_modules/.bin/openapi-typescript"),
    "python3.15": (Package("conda-forge", "python", "3.15.1"), "bin/python3.15"),
}
"""Each program's package, and its path in the package."""

may_install = True
"""False in `make test`, which must need only Python."""


class NotInstallable(Exception):
    """A package could not be installed; the message says why."""


def program(name: str) -> Path:
    """Return the path of a program in `PROGRAMS`, installing it first if necessary."""
    assert may_install, f"a test that needs {name} is not quick: see tests/support/selection.py"
    package, path = PROGRAMS[name]
    try:
        _install(package)
        if not (package.directory / path).exists():
            raise NotInstallable("the system has another edition of it")
    except NotInstallable as error:
        if found := shutil.which(name):
            return Path(found)
        raise NotInstallable(
            f"the tests need {name}, but {package.name} {package.version} could not be installed "
            f"from {package.source}: {error}\n"
            f"Install {name} yourself and put it on PATH, or run `make test`, which does not "
            "need it."
        ) from None
    if package is _LIBREOFFICE:
        return _relocated_libreoffice(path)
    if package.source == "debian" and package.libraries:
        return _with_libraries(package, path)
    return package.directory / path


def _relocated_libreoffice(path: str) -> Path:
    """Debian's build looks for its files under /usr and /etc."""
    home = _LIBREOFFICE.directory / "usr/lib/libreoffice"
    settings = (home / "share/.registry").as_uri()
    arguments = (
        f"-env:BRAND_BASE_DIR={home.as_uri()}",
        f"-env:CONFIGURATION_LAYERS=xcsxcu:{settings} res:{settings}",
    )
    return _with_libraries(_LIBREOFFICE, path, (home / "program",), arguments)


def _with_libraries(
    package: Package, path: str, first: tuple[Path, ...] = (), arguments: tuple[str, ...] = ()
) -> Path:
    """Return a script that runs a program with the libraries that were unpacked beside it."""
    script = package.directory / Path(path).name
    libraries = ":".join(map(str, [*first, *package.directory.glob("**/lib/*-linux-gnu")]))
    executable = str(package.directory / path)
    command = shlex.join(["env", f"LD_LIBRARY_PATH={libraries}", executable, *arguments])
    written = script.with_suffix(f".{os.getpid()}")  # tests run in parallel
    written.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    written.chmod(0o755)
    return written.replace(script)


def _install(package: Package) -> None:
    import fcntl  # not on Windows, whose tests import this module too

    CACHE.mkdir(parents=True, exist_ok=True)
    complete = package.directory / ".complete"
    with (CACHE / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests run in parallel
        if complete.exists():
            return
        shutil.rmtree(package.directory, ignore_errors=True)
        if package.source == "debian":
            _unpack_debian(package)
        elif package.source == "pypi":
            _install_from_pypi(package)
        elif package.source == "npm":
            _run(
                *("npm", "install", "--ignore-scripts", "--prefix", str(package.directory)),
                *(f"{package.name}@{package.version}", *package.libraries),
            )
        else:
            _run(
                *("micromamba", "create", "--yes", "--quiet", "--prefix", str(package.directory)),
                *("--override-channels", "--channel", "conda-forge"),
                f"{package.name}={package.version}",
            )
        complete.touch()


def _install_from_pypi(package: Package) -> None:
    """Give a tool an environment of its own: its requirements may conflict with our pins."""
    _run(sys.executable, "-m", "venv", str(package.directory))
    _run(
        *(str(package.directory / "bin/python"), "-m", "pip", "install", "--quiet"),
        *(f"{package.name}=={package.version}", *package.libraries),
    )


def _unpack_debian(package: Package) -> None:
    """Download a package and its `libraries`, using package lists of our own."""
    lists = CACHE / "apt-lists"
    (lists / "partial").mkdir(parents=True, exist_ok=True)
    options = ("-o", f"Dir::State::Lists={lists}", "-o", "Dir::Cache=" + str(lists / "partial"))
    _run("apt-get", *options, "update")
    rows = _run("apt-cache", *options, "madison", package.name).splitlines()
    offered = [row.split("|")[1].strip() for row in rows]
    matching = [version for version in offered if version.startswith(package.version)]
    if not matching:
        raise NotInstallable(f"this system offers {', '.join(offered) or 'no version'}")
    download = ["download"]
    if package.with_dependencies:
        download = ["install", "--download-only", "--yes", "--no-install-recommends"]
        download += ["-o", f"Dir::Cache::archives={CACHE}", "-o", "Debug::NoLocking=1"]
    _run("apt-get", *options, *download, f"{package.name}={matching[0]}", *package.libraries)
    for archive in CACHE.glob("*.deb"):
        _run("dpkg-deb", "--extract", str(archive), str(package.directory))
        archive.unlink()
    shutil.rmtree(lists)


def _run(*command: str) -> str:
    if shutil.which(command[0]) is None:
        raise NotInstallable(f"{command[0]} is not on PATH")
    done = subprocess.run(command, cwd=CACHE, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise NotInstallable(f"{command[0]} failed: {done.stderr.strip()[-1_000:]}")
    return done.stdout


if __name__ == "__main__":
    try:
        for each in sys.argv[1:] or PROGRAMS:
            print(program(each))
    except NotInstallable as error:
        sys.exit(str(error))
