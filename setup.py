"""Builds the package and, with `TIMEBALL_COMPILE=1`, the compiled core (docs/decisions/0022).

By default nothing is compiled: the same modules run interpreted and give the same results, for
more CPU time and memory. The package's metadata is in `pyproject.toml`.
"""

from __future__ import annotations

import gc
import hashlib
import os
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from functools import cached_property
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext
from setuptools.command.editable_wheel import editable_wheel

ROOT = Path(__file__).parent
LAYERS = ("client", "wheel", "cluster", "bench")
TOP_LEVEL = Path("client/toplevel")
"""The files of the package `timeball` itself."""
MARKER = "# Compiled with mypyc."
GROUP = "timeball.client.compiled"
"""The one shared library that holds all compiled modules, so that they call each other directly.

It is in the client's package, because importing that needs none of the server's dependencies.
"""
COMPILE_REQUIRES = [
    "httptools>=0.9.0,<1",
    "msgspec>=0.23.0,<1",
    "mypy[mypyc]>=2.5.0,<3",
    "mypy-extensions>=1.2.0",
]

TYPES = Path("build/types/timeball")
"""The package as it is installed, made of links. Type checkers read only directories."""
GENERATED = Path("build/c")
MAIN_SOURCE = GENERATED / "timeball/client/__native_compiled.c"
TYPE_DECLARATIONS = GENERATED / "timeball/client/__native_compiled.h"
NAME_DECLARATIONS = GENERATED / "timeball/client/__native_internal_compiled.h"
OBJECTS = Path("build/objects")
"""Object files, named by a hash of everything that went into them."""

MYPY_SETTINGS = """
[mypy]
cache_dir = /dev/null
explicit_package_bases = True
ignore_missing_imports = True
follow_imports = skip
[mypy-django.*,numpy.*]
follow_imports_for_stubs = True
[mypy-timeball.*,httptools.*,msgspec.*]
follow_imports = silent
"""
"""Skips the libraries that only interpreted modules need. `make types` is the strict check."""

GCC_FLAGS = (
    # These passes are slow on mypyc's long functions, and improve little in them.
    *("-fno-tree-dominator-opts", "-fno-tree-loop-optimize"),
    *("-fno-tree-pta", "-fno-tree-dse", "-fno-dse", "-fno-tree-sink", "-fno-tree-reassoc"),
    *("-fno-ipa-modref", "-fno-ipa-pure-const", "-fno-move-loop-invariants"),
    *("-fno-if-conversion", "-fno-if-conversion2", "-fno-forward-propagate"),
    "-ftrack-macro-expansion=0",
    *("-fpeephole2", "-freorder-blocks-algorithm=stc"),  # cheap parts of -O2
)
"""What GCC gets for generated code, in addition to -O1."""


def compiled_modules() -> list[Path]:
    """Return the modules that have the marker line, relative to the root."""
    return [
        path.relative_to(ROOT)
        for layer in LAYERS
        for path in sorted((ROOT / layer).rglob("*.py"))
        if MARKER in path.read_text("utf-8").splitlines()
    ]


def packages() -> list[str]:
    """Return the import name of every package."""
    folders = [
        path.parent.relative_to(ROOT)
        for layer in LAYERS
        for path in sorted((ROOT / layer).rglob("__init__.py"))
    ]
    installed = [x.relative_to(TOP_LEVEL) if x.is_relative_to(TOP_LEVEL) else x for x in folders]
    return [".".join(("timeball", *folder.parts)) for folder in installed]


def link_package() -> None:
    """Create the links in `TYPES`, and delete those to files that no longer exist."""
    TYPES.mkdir(parents=True, exist_ok=True)
    for link in TYPES.iterdir():
        if not link.exists():
            link.unlink(missing_ok=True)
    for source in (*map(Path, LAYERS), *TOP_LEVEL.glob("*.*"), TOP_LEVEL / "_system"):
        with suppress(FileExistsError):
            (TYPES / source.name).symlink_to("../../.." / source)


class CleanWheel(bdist_wheel):
    """A wheel without the files of earlier builds in this directory.

    setuptools packs whatever its staging directories hold, and only ever adds to them. A package
    of an earlier version would hide the module that has replaced it.
    """

    def run(self) -> None:
        staged = Path(self.get_finalized_command("build").build_lib, "timeball")
        for directory in (staged, self.bdist_dir):
            with suppress(FileNotFoundError):
                shutil.rmtree(directory)
        super().run()


class LinkedInstall(editable_wheel):
    """An editable install that puts the links on the import path.

    The default for this layout is an import hook. Type checkers do not see one, and a directory
    named `timeball` in the current directory, such as a clone, would hide the package.
    """

    def run(self) -> None:
        link_package()
        self.package_dir = {"": str(TYPES.parent)}
        super().run()


def report(message: str) -> None:
    """Print one line of progress."""
    sys.stderr.write(f"timeball: {message}\n")
    sys.stderr.flush()


class Progress:
    """Shows how much is compiled: as a bar on a terminal, otherwise as a line for each quarter."""

    WIDTH = 30

    def __init__(self, total: int) -> None:
        self._total = total
        self._done = 0

    def advance(self, amount: int) -> None:
        quarters = 4 * self._done // self._total
        self._done += amount
        percent = 100 * self._done // self._total
        if sys.stderr.isatty():
            bar = "#" * (self.WIDTH * percent // 100)
            end = "\n" if percent == 100 else "\r"
            sys.stderr.write(f"timeball: [{bar:.<{self.WIDTH}}] {percent:3} %{end}")
            sys.stderr.flush()
        elif percent // 25 > quarters:
            report(f"compiled {percent} %")


def generate_c() -> list[Extension]:
    """Translate the marked modules to C, one file each, and return the extensions to build."""
    from mypyc.build import mypycify

    link_package()
    shutil.rmtree(GENERATED, ignore_errors=True)
    sources = [str(TYPES / path) for path in compiled_modules()]
    report(f"translating {len(sources)} modules to C")
    os.environ["MYPYPATH"] = str(TYPES.parent)
    settings = GENERATED / "mypy.ini"
    GENERATED.mkdir()
    settings.write_text(MYPY_SETTINGS, "utf-8")
    gc.disable()  # mypy keeps nearly everything that it allocates
    extensions = mypycify(
        [f"--config-file={settings}", *sources],
        opt_level="2",
        debug_level="0",
        group_name=GROUP,
        multi_file=True,
        target_dir=str(GENERATED),
    )
    gc.freeze()  # or the collection at exit takes half as long as the translation
    number_literals_per_module()
    number_temporaries_per_module()
    hide_declarations()
    avoid_deprecations()
    return extensions


def number_literals_per_module() -> None:
    """Make each module's C file independent of the literals of other modules.

    mypyc numbers the literals of all modules in one table, so one new string would change every
    file. Each file looks up its positions in an array instead, which the main file defines.
    """
    arrays = []
    for path in sorted(GENERATED.glob("__native_*.c")):
        name = f"literals_{path.stem}"
        parts = re.split(r"(?<=CPyStatics\[)(\d+)(?=\])", path.read_text("utf-8"))
        local = {position: number for number, position in enumerate(dict.fromkeys(parts[1::2]))}
        parts[1::2] = [f"{name}[{local[position]}]" for position in parts[1::2]]
        declaration = f'extern const long {name}[] __attribute__((visibility("hidden")));\n'
        path.write_text(declaration + "".join(parts), "utf-8")
        arrays.append(f"const long {name}[] = {{{', '.join(local) or 0}}};\n")
    with MAIN_SOURCE.open("a", encoding="utf-8") as main:
        main.writelines(arrays)


def number_temporaries_per_module() -> None:
    """Restart the numbers of labels and temporary variables in each module's C file.

    mypyc counts through all modules, so one new type check would change every later file.
    """
    for path in GENERATED.glob("__native_*.c"):
        parts = re.split(r"(__LL|__tmp)(\d+)", path.read_text("utf-8"))
        local = {old: str(new) for new, old in enumerate(dict.fromkeys(parts[2::3]))}
        parts[2::3] = [local[old] for old in parts[2::3]]
        path.write_text("".join(parts), "utf-8")


def hide_declarations() -> None:
    """Declare that the shared names are in this library, which saves a load at each use.

    mypyc's `-fvisibility=hidden` applies only to definitions.
    """
    text = NAME_DECLARATIONS.read_text("utf-8")
    start, end = text.index("\nextern "), text.rindex("#endif")
    hidden = f"\n#pragma GCC visibility push(hidden){text[start:end]}#pragma GCC visibility pop\n"
    NAME_DECLARATIONS.write_text(text[:start] + hidden + text[end:], "utf-8")


def avoid_deprecations() -> None:
    """Patch mypyc's runtime, which would raise `DeprecationWarning` where warnings are errors."""
    path = GENERATED / "misc_ops.c"
    text = path.read_text("utf-8")
    # A compiled `await` passes on a cancellation in a deprecated form.
    text = text.replace("(_m, type, value, traceback, NULL)", "(_m, value, NULL)")
    # This loader has a guessed path. A traceback warns if it differs from that of `__spec__`.
    text = text.replace('PyObject_SetAttrString(modobj, "__loader__", loader)', "0")
    path.write_text(text, "utf-8")


def declarations_by_name(header: str) -> dict[str, str]:
    """Map each name in the shared header to its declaration, without the size of an array."""
    declared = re.finditer(r"^extern [^(\[;]*?(\w+)(?:(\(.*\))|\[\d*\])?;$", header, re.MULTILINE)
    return {found[1]: re.sub(r"\[\d+\]", "[]", found[0]) for found in declared}


def rejoin_path(command: list[str], path: str) -> list[str]:
    """Undo the splitting of a path at its spaces. conda does not quote its prefix in flags."""
    return "\0".join(command).replace("\0".join(path.split()), path).split("\0")


class BuildCore(build_ext):
    """Builds the compiled core on all CPUs, and compiles only the C files that changed."""

    def run(self) -> None:
        started = time.monotonic()
        # Not before now: an installer also runs this file to read its metadata and requirements.
        self.distribution.ext_modules = generate_c()
        self.swig_opts = None  # the one option that cannot be finalized twice
        self.finalize_options()
        self.force = True  # setuptools cannot tell when the object files changed
        super().run()
        report(f"built the compiled core in {time.monotonic() - started:.0f} s")

    def build_extensions(self) -> None:
        self.parallel = int(os.environ.get("TIMEBALL_JOBS") or os.cpu_count() or 1)
        for command in (self.compiler.compiler_so, self.compiler.linker_so):
            command[:] = rejoin_path(command, sys.base_prefix)
        objects = self._name_objects()
        missing = {source: target for source, target in objects.items() if not target.exists()}
        report(f"compiling {len(missing)} of {len(objects)} C files, {self.parallel} at a time")
        if missing:
            self._compile_all(missing)
        for unused in set(OBJECTS.iterdir()) - set(objects.values()):
            unused.unlink()
        for extension in self.extensions:
            extension.extra_objects = [str(objects[source]) for source in extension.sources]
            extension.sources = []
        # A wheel must not look for libraries in a directory of the machine that built it.
        linker = self.compiler.linker_so
        linker[:] = [word for word in linker if not word.startswith("-Wl,-rpath,")]
        super().build_extensions()

    @cached_property
    def _compiler_version(self) -> bytes:
        command = self.compiler.compiler_so
        if shutil.which(command[0]) is None:
            sys.exit(
                f"timeball: TIMEBALL_COMPILE=1 needs a C compiler, and '{command[0]}' was not"
                " found. Install one, name it in CC, or unset TIMEBALL_COMPILE."
            )
        return subprocess.run([*command, "--version"], capture_output=True, check=False).stdout

    @property
    def _is_gcc(self) -> bool:
        return b"Free Software Foundation" in self._compiler_version

    @property
    def _library(self) -> Extension:
        return next(each for each in self.extensions if each.name.startswith(GROUP))

    def _command(self, source: Path) -> list[str]:
        """Return the compiler and its flags. Only mypyc's runtime, which is small, keeps -O2."""
        command = [*self.compiler.compiler_so, *self._library.extra_compile_args, "-fno-plt"]
        command.append("-fwrapv")  # mypyc's fixed-width integers wrap around
        if source.name.startswith("__native") or source.is_relative_to(GENERATED / "timeball"):
            command += ["-O1", "-w", *(GCC_FLAGS if self._is_gcc else ())]
            if source != NAME_DECLARATIONS:  # a precompiled header has to come first
                command += ["-include", str(NAME_DECLARATIONS)]
        return command

    def _name_objects(self) -> dict[str, Path]:
        """Return the object file of each source.

        Every module includes the declarations of all modules, but depends only on the layouts
        of classes and on the functions and variables that it names.
        """
        tools = (sys.version, version("mypy"), self._compiler_version)
        layouts = TYPE_DECLARATIONS.read_text("utf-8")
        declarations = declarations_by_name(NAME_DECLARATIONS.read_text("utf-8"))
        objects = {}
        for extension in self.extensions:
            for source in extension.sources:
                text = Path(source).read_text("utf-8")
                inputs = [tools, self._command(Path(source)), text]
                if NAME_DECLARATIONS.name in text:
                    used = sorted(declarations.keys() & set(re.findall(r"\w+", text)))
                    inputs += [layouts, [declarations[name] for name in used]]
                digest = hashlib.sha256(repr(inputs).encode()).hexdigest()[:24]
                objects[source] = OBJECTS / f"{Path(source).stem}-{digest}.o"
        return objects

    def _compile_all(self, objects: dict[str, Path]) -> None:
        OBJECTS.mkdir(parents=True, exist_ok=True)
        if self._is_gcc:
            self._compile(NAME_DECLARATIONS, NAME_DECLARATIONS.with_suffix(".h.gch"))
        # Starting the compiler takes about as long as compiling 20 kB.
        work = {source: os.path.getsize(source) + 20_000 for source in objects}
        progress = Progress(sum(work.values()))
        progress.advance(0)
        pool = ThreadPoolExecutor(self.parallel)
        try:
            started = {
                pool.submit(self._compile, Path(source), objects[source]): work[source]
                for source in sorted(work, key=work.__getitem__, reverse=True)
            }
            for done in as_completed(started):
                done.result()
                progress.advance(started[done])
        finally:
            pool.shutdown(cancel_futures=True)

    def _compile(self, source: Path, target: Path) -> None:
        directories = (*self._library.include_dirs, MAIN_SOURCE.parent, *self.include_dirs)
        command = [*self._command(source), *(f"-I{each}" for each in directories)]
        partial = target.with_suffix(".partial")  # an interrupted build must not be cached
        if subprocess.run([*command, "-c", source, "-o", partial], check=False).returncode:
            sys.exit(f"timeball: {command[0]} could not compile {source}")
        partial.replace(target)


def main() -> None:
    """Run setuptools."""
    if sys.version_info < (3, 15):  # an old pip would blame a dependency
        sys.exit(
            f"timeball: this environment has Python {sys.version.split()[0]}, but Timeball needs "
            "3.15 or newer; make it again, as in `python3.15 -m venv --clear .venv`"
        )
    wanted = os.environ.get("TIMEBALL_COMPILE") or "0"
    commands = {"bdist_wheel": CleanWheel, "editable_wheel": LinkedInstall}
    if wanted == "0":
        setup(packages=packages(), cmdclass=commands)
    elif wanted == "1" and sys.platform == "win32":
        sys.exit("timeball: the compiled core is not available on Windows; unset TIMEBALL_COMPILE")
    elif wanted == "1":
        setup(
            packages=packages(),
            ext_modules=[Extension(GROUP, sources=[])],  # replaced by `BuildCore.run`
            cmdclass={**commands, "build_ext": BuildCore},
            setup_requires=[] if find_spec("mypyc") else COMPILE_REQUIRES,
        )
    else:
        sys.exit(f"timeball: TIMEBALL_COMPILE must be 0 or 1, not {wanted!r}")


if __name__ == "__main__":
    main()
