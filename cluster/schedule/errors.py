"""The error raised for an invalid recurring schedule. The cron parser raises it too."""

from timeball.client.cron.errors import TimetableError

__all__ = ["TimetableError"]
