"""The error raised for an invalid recurring schedule."""


class TimetableError(ValueError):
    """A timetable is invalid. `field` names the field; `detail` gives the problem and remedy."""

    def __init__(self, field: str, detail: str) -> None:
        super().__init__(f"{field}: {detail}")
        self.field = field
        self.detail = detail
