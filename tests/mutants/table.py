"""All mutants. Each of the core's promises has a directory, whose modules define `RULES`."""

from importlib import import_module
from pathlib import Path

from mutants.mutant import Mutant

PROMISES = ("consensus", "storage", "leases", "time", "limits", "access")

MUTANTS: tuple[Mutant, ...] = tuple(
    mutant
    for promise in PROMISES
    for path in sorted(Path(__file__).with_name(promise).glob("*.py"))
    for mutant in import_module(f"mutants.{promise}.{path.stem}").RULES
)
