"""Emulates macOS in every Python process that has this directory on its PYTHONPATH.

For example: `PYTHONPATH=tests/support/macos timeball demo`.
"""

import emulate_macos  # noqa: F401
