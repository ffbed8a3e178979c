"""Shared default values of job settings.

Every path into the state uses these same objects, so `is` tells whether a job has the default.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.schema.definitions import KeyRule, Options, RetryPolicy

DEFAULT_POLICY: Final = RetryPolicy()
NO_OPTIONS: Final = Options()
DEFAULT_KEY_RULE: Final = KeyRule()
