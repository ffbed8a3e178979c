"""In-process clusters for an application's tests: the names of `timeball.client.testing`."""

from timeball.client.testing import *  # noqa: F403
from timeball.client.testing import __all__ as __all__
