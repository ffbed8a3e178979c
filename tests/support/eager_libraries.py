"""Exempts from `PYTHON_LAZY_IMPORTS=all` the libraries that fail under it, also without Timeball.

`make test-python-flags` has every process call `install` at its start, as their users would.
"""

import sys

LIBRARIES = {
    "_pytest",  # its import hook needs a module that it has imported lazily
    "httpcore",  # it sets attributes on the values in its `locals()`
    "sqlalchemy",  # it registers its events by imports that nothing uses
}


def install():
    sys.set_lazy_imports_filter(_may_be_lazy)


def _may_be_lazy(importer, _name, _fromlist=None):
    return (importer or "").partition(".")[0] not in LIBRARIES
