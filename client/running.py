"""The running execution, for the layers below handlers, which cannot import its class."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

EXECUTION: ContextVar[Any] = ContextVar("timeball_execution")
"""The same variable as `handlers.context.CURRENT`."""
