"""Detects a patch that is broken: it fails on a stale name, not for lack of the rule.

The product catches many exceptions and turns them into a response or a halt, so the failing test
may never show the cause. The patched function therefore reports such errors itself.
"""

import ast
import os
import sys

from mutants.mutant import function_in

ERRORS = (NameError, AttributeError, ImportError)
NAMES = "NameError|UnboundLocalError|AttributeError|ImportError|ModuleNotFoundError"
REPORT_FILE = "TIMEBALL_BROKEN_PATCH"
"""The environment variable that names the file to which errors are appended."""

_REPORT = f"__import__({__name__!r}, fromlist=['report']).report()"


def report() -> None:
    """Record the exception being handled, if a stale name in the calling function raised it."""
    error = sys.exception()
    if not isinstance(error, ERRORS):
        return
    if isinstance(error, ImportError) or error.__traceback__.tb_next is None:
        with open(os.environ[REPORT_FILE], "a", encoding="utf-8") as file:
            file.write(f"{type(error).__name__}: {error}\n")


def watched(source: str, function: str) -> str:
    """Return the source with `function` changed to call `report` for each exception."""
    module = ast.parse(source)
    node = function_in(module, function)
    (guard,) = ast.parse("try: pass\nexcept Exception: raise").body
    guard.body, node.body = node.body, [guard]
    for handler in [one for one in ast.walk(node) if isinstance(one, ast.ExceptHandler)]:
        handler.body[:0] = ast.parse(_REPORT).body
    return ast.unparse(module)
