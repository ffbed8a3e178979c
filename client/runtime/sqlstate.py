"""Reads PostgreSQL's error codes, whichever driver reports them."""


def sqlstate_of(error: BaseException) -> str:
    """Return the code of an error, which SQLAlchemy or Django may have wrapped; "" if none."""
    for each in (error, error.__cause__ or error):
        fields = each.args[0] if each.args and isinstance(each.args[0], dict) else {}  # pg8000
        if code := getattr(each, "sqlstate", "") or getattr(each, "pgcode", "") or fields.get("C"):
            return str(code)
    return ""
