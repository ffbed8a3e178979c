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
COMPILE_REQUIRES = ["msgspec>=0.23,<1", "mypy[mypyc]>=2.4,<3", "mypy-extensions>=1.2"]

TYPES = Path("build/types/timeball")
"""The package as it is installed, made of links. Type checkers read only directories."""
GENERATED = Path("build/c")
MAIN_SOURCE = GENERATED / "timeball/client/__native_compiled.c"
TYPE_DECLARATIONS = GENERATED / "timeball/client/__native_compiled.h"
NAME_DECLARATIONS = GENERATED / "timeball/client/__native_internal_compiled.h"
OBJECTS = Path("build/objects")
"""Object files, named by a hash of everything that went into them."""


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
    return ["timeball", *(".".join(("timeball", *x.parts)) for x in folders if x != TOP_LEVEL)]


def link_package() -> None:
    """Create the links in `TYPES`, and delete those to files that no longer exist."""
    TYPES.mkdir(parents=True, exist_ok=True)
    for link in TYPES.iterdir():
        if not link.exists():
            link.unlink(missing_ok=True)
    for source in (*map(Path, LAYERS), *TOP_LEVEL.glob("*.*")):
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


def generate_c() -> list[Extension]:
    """Translate the marked modules to C, one file each, and return the extensions to build."""
    from mypyc.build import mypycify

    link_package()
    shutil.rmtree(GENERATED, ignore_errors=True)
    sources = [str(TYPES / path) for path in compiled_modules()]
    report(f"translating {len(sources)} modules to C")
    os.environ["MYPYPATH"] = str(TYPES.parent)
    # A build environment lacks libraries that only interpreted modules need. `make types` is
    # the strict check.
    lenient = ("--config-file=", "--follow-imports=silent", "--ignore-missing-imports")
    namespaces = ("--namespace-packages", "--explicit-package-bases")
    gc.disable()  # mypy keeps nearly everything that it allocates
    extensions = mypycify(
        [*lenient, *namespaces, *sources],
        opt_level="2",
        debug_level="0",
        group_name=GROUP,
        multi_file=True,
        target_dir=str(GENERATED),
    )
    gc.freeze()  # or the collection at exit takes half as long as the translation
    for extension in extensions:  # `partition_of_numbers` relies on products that wrap around
        extension.extra_compile_args = [*extension.extra_compile_args, "-fwrapv"]
    number_literals_per_module()
    throw_with_one_argument()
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


def throw_with_one_argument() -> None:
    """Make a compiled `await` pass on an exception in the form that Python 3.12 does not deprecate.

    Otherwise a cancellation raises `DeprecationWarning` wherever warnings are errors.
    """
    path = GENERATED / "misc_ops.c"
    text = path.read_text("utf-8")
    text = text.replace("(_m, type, value, traceback, NULL)", "(_m, value, NULL)")
    path.write_text(text, "utf-8")


def declarations_by_name(header: str) -> dict[str, str]:
    """Map each name in the shared header to its declaration, without the size of an array."""
    declared = re.finditer(r"^extern [^(\[;]*?(\w+)(?:(\(.*\))|\[\d*\])?;$", header, re.MULTILINE)
    return {found[1]: re.sub(r"\[\d+\]", "[]", found[0]) for found in declared}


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
        objects = self._name_objects()
        missing = [
            (extension, source)
            for extension in self.extensions
            for source in extension.sources
            if not objects[source].exists()
        ]
        missing.sort(key=lambda unit: -os.path.getsize(unit[1]))
        jobs = int(os.environ.get("TIMEBALL_JOBS") or os.cpu_count() or 1)
        report(f"compiling {len(missing)} of {len(objects)} C files, {jobs} at a time")
        OBJECTS.mkdir(parents=True, exist_ok=True)
        pool = ThreadPoolExecutor(jobs)
        try:
            started = [pool.submit(self._compile, *unit, objects[unit[1]]) for unit in missing]
            for count, done in enumerate(as_completed(started), 1):
                done.result()
                if count % 10 == 0:
                    report(f"compiled {count} of {len(missing)}")
        finally:
            pool.shutdown(cancel_futures=True)
        for unused in set(OBJECTS.iterdir()) - set(objects.values()):
            unused.unlink()
        report("linking")
        for extension in self.extensions:
            extension.extra_objects = [str(objects[source]) for source in extension.sources]
            extension.sources = []
        super().build_extensions()

    def _name_objects(self) -> dict[str, Path]:
        """Return the object file of each source.

        Every module includes the declarations of all modules, but depends only on the layouts
        of classes and on the functions and variables that it names.
        """
        command = self.compiler.compiler_so
        if shutil.which(command[0]) is None:
            sys.exit(
                f"timeball: TIMEBALL_COMPILE=1 needs a C compiler, and '{command[0]}' was not"
                " found. Install one, name it in CC, or unset TIMEBALL_COMPILE."
            )
        compiler = subprocess.run([command[0], "--version"], capture_output=True, check=False)
        tools = (sys.version, version("mypy"), compiler.stdout, command)
        layouts = TYPE_DECLARATIONS.read_text("utf-8")
        declarations = declarations_by_name(NAME_DECLARATIONS.read_text("utf-8"))
        objects = {}
        for extension in self.extensions:
            for source in extension.sources:
                text = Path(source).read_text("utf-8")
                inputs = [tools, extension.extra_compile_args, text]
                if NAME_DECLARATIONS.name in text:
                    used = sorted(declarations.keys() & set(re.findall(r"\w+", text)))
                    inputs += [layouts, [declarations[name] for name in used]]
                digest = hashlib.sha256(repr(inputs).encode()).hexdigest()[:24]
                objects[source] = OBJECTS / f"{Path(source).stem}-{digest}.o"
        return objects

    def _compile(self, extension: Extension, source: str, target: Path) -> None:
        (compiled,) = self.compiler.compile(
            [source],
            output_dir=self.build_temp,
            include_dirs=[*extension.include_dirs, str(MAIN_SOURCE.parent)],
            extra_postargs=extension.extra_compile_args,
        )
        shutil.move(compiled, target)


def main() -> None:
    """Run setuptools."""
    wanted = os.environ.get("TIMEBALL_COMPILE") or "0"
    commands = {"bdist_wheel": CleanWheel, "editable_wheel": LinkedInstall}
    if wanted == "0":
        setup(packages=packages(), cmdclass=commands)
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
