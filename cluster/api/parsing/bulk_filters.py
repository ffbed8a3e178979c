"""Checks the filter of a bulk action or an erase, and converts it to the parameters of a search."""

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages.warnings import epoch_seconds_hint
from timeball.cluster.history.lookups import find_schedule
from timeball.cluster.history.search_text import parse_filter, parse_search
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.wire.timestamps import parse_timestamp, render_timestamp


def parse_conditions(
    call: ScopedCall, wanted: messages.BulkFilter
) -> tuple[dict[str, str], str | None]:
    """Return the parameters, and the queue that they name. Raises InvalidRequest."""
    conditions = _conditions(wanted)
    try:
        parameters, content = parse_search(conditions)  # `q` may name a queue or a state
        queue = parse_filter(call, parameters, "unfinished", content).queue
    except InvalidRequest as error:
        raise InvalidRequest.at(
            f"filter.{error.errors[0].field}", error.errors[0].detail
        ) from error
    if parameters.get("state", "any") != "any":
        conditions["state"] = parameters["state"]
    # These two states select too much to count as a condition: the action could hit every job.
    names_state = conditions.get("state", "unfinished") not in ("unfinished", "finished")
    if not (content or names_state or parameters.keys() - {"q", "state"}):
        raise InvalidRequest.at("filter", "it is empty: name a queue, a task or another condition")
    for name in ("q", "text", "arg"):
        if not conditions.get(name, "absent").strip():  # ignoring it would widen the action
            raise InvalidRequest.at(f"filter.{name}", "empty: give a value, or leave it out")
    return conditions, queue


def end_before(conditions: dict[str, str], name: str, time_ms: int) -> None:
    """Set an upper bound on a time, unless the conditions have an earlier one."""
    if name not in conditions or parse_timestamp(conditions[name], name) > time_ms:
        conditions[name] = render_timestamp(time_ms)


async def run_given_as_job(call: ScopedCall, wanted: messages.BulkFilter) -> str:
    """Return a valid filter's `job` if that is the id of one run, and so selects all; else ""."""
    parameters, _ = parse_search(_conditions(wanted))
    given = parameters.get("job", "")
    return given if "-" in given and await find_schedule(call, given) else ""


def _conditions(wanted: messages.BulkFilter) -> dict[str, str]:
    conditions: dict[str, str] = {}
    for name, value in msgspec.structs.asdict(wanted).items():
        if value is not None and name.endswith(("_after", "_before")):
            time_ms = parse_timestamp(value, f"filter.{name}")
            if hint := epoch_seconds_hint(time_ms):  # as a lower bound it would match everything
                raise InvalidRequest.at(f"filter.{name}", hint)
            conditions[name] = render_timestamp(time_ms)
        elif value is not None:
            conditions[name] = str(value)  # a tenant may be an integer
    return conditions
