"""Imports the core from its sources even if it is compiled, so that it can be patched.

A compiled function calls other compiled functions directly, and ignores patched names. A process
that patches a rule out must therefore install this before it imports any of the product.
"""

import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType


class SourceFinder(PathFinder):
    """Finds the source beside each compiled module of the product."""

    @classmethod
    def find_spec(
        cls,
        fullname: str,
        path: Sequence[str] | None = None,
        target: ModuleType | None = None,
    ) -> ModuleSpec | None:
        spec = super().find_spec(fullname, path, target)
        if (
            spec is None
            or spec.origin is None
            or not fullname.startswith("timeball.")
            or not isinstance(spec.loader, ExtensionFileLoader)
        ):
            return None
        source = Path(spec.origin).with_name(f"{fullname.rpartition('.')[2]}.py")
        return importlib.util.spec_from_file_location(fullname, source)


def install() -> None:
    """Install the finder. Raises AssertionError if the core is already imported."""
    assert not any(name.startswith("timeball.cluster") for name in sys.modules), "too late"
    sys.meta_path.insert(0, SourceFinder)


def is_interpreted() -> bool:
    """Whether the core of this process can be patched."""
    spec = importlib.util.find_spec("timeball.cluster.state.apply.leases")
    return spec is not None and str(spec.origin).endswith(".py")
