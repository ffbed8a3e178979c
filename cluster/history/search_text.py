"""Parses the text of a search into filters and terms. Every client sends it as it was typed.

order=1042  customer.name="Jane Doe"     an argument
task:charge  state:dead                  a filter
1042  "connection refused"               an id, a value, a name, or words of an error
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple, get_args

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages import SearchState, UnsentRows
from timeball.cluster.archive.queries import Filter
from timeball.cluster.archive.rows import workflow_label
from timeball.cluster.search.terms import Place, Query, Term, text_of, words_of
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.wire.ids import (
    EXECUTION_STATES,
    decode_execution_id,
    decode_job_id,
    decode_workflow_id,
    id_hint,
)
from timeball.cluster.wire.query import ERROR_TYPE, TASK_OR_EMPTY, TENANT, QueryString, text_filter

MAX_TEXT: Final = 2_000
MAX_TERMS: Final = 32
Q: Final = text_filter(
    "q",
    0,
    MAX_TEXT,
    'A query, such as `order=1042 task:charge "connection refused"`. Every term must match.',
)
TEXT: Final = text_filter(
    "text", 1, MAX_TEXT, "Ids, values, names or words of an error. It has no `field:` filters."
)
ARG: Final = text_filter(
    "arg", 1, MAX_TEXT, 'Arguments, separated by spaces: `order=1042 customer.name="Jane Doe"`.'
)
PARTITION_KEY: Final = text_filter("partition_key", 1, 255, "Filter by the job's partition key.")
CONCURRENCY_KEY: Final = text_filter(
    "concurrency_key", 1, 255, "Filter by the job's concurrency key."
)
PARAMETERS: Final = (Q, TEXT, ARG, TENANT, PARTITION_KEY, CONCURRENCY_KEY)

_FILTERS: Final = frozenset(
    {"queue", "task", "job", "workflow", "state", "tag", "worker", "error_type", "idempotency_key"}
)
"""The fields of a query that stand for the parameter of the same name."""
_KEYS: Final[dict[str, Place]] = {
    "key": "key",
    "partition_key": "partition_key",
    "concurrency_key": "concurrency_key",
}
_FIELDS: Final = "|".join(sorted({*_FILTERS, *_KEYS, "error", "id", "tenant"}))
_QUOTED: Final = r'"(?:[^"\\]|\\.)*+"'
_TOKEN: Final = re.compile(
    rf"(?:(?P<field>{_FIELDS}|(?i:task|state)):(?=\S)|(?P<name>{_QUOTED}|[\w.$@-]++)=)?"
    rf"(?P<value>{_QUOTED}(?=,?(?:\s|$))|(?(name)\S*|\S+)),?",
    re.DOTALL,
)
"""`field:value`, `name=value` or a value alone. An unknown field is a part of the value."""
_PAIR: Final = re.compile(
    rf"{_QUOTED}|(?<!\S)(?P<name>[^\W\d][\w.-]*+)"
    r"(?:(?P<sign>\s*+[:=]++\s*+)|\s++(?=\S*[\d@]|\"|\S+$))"
    rf"#?(?P<value>{_QUOTED}|[\w-][^\s:=]*+)(?!\S)",
    re.DOTALL,
)
"""A name and its value. After only a space, the value is quoted, last, or has a digit or `@`."""
_DECIMAL: Final = re.compile(r"-?[0-9]{1,18}\.[0-9]{1,18}")
WORKER: Final = text_filter("worker", 1, 128, "Only executions that this worker attempted.")
IDEMPOTENCY_KEY: Final = text_filter(
    "idempotency_key", 1, 255, "Filter by the job's idempotency key."
)


class _Token(NamedTuple):
    field: str
    name: str
    value: str
    text: str


class ParsedSearch(NamedTuple):
    """The parameters of a search, with the filters in `q` among them, and its terms."""

    parameters: QueryString
    content: Query


def parse_search(given: dict[str, str]) -> ParsedSearch:
    """Parse `PARAMETERS`. Raises InvalidRequest."""
    query = QueryString(given)
    parameters = QueryString(given)
    if "state" in parameters:
        parameters["state"] = parameters["state"].lower()
    terms = []
    loose = []
    any_of: list[Term] = []
    for token in _tokens("q", query.text(Q)):
        if token.field in _FILTERS:
            if parameters.setdefault(token.field, token.value) != token.value:
                raise InvalidRequest.at("q", f"`{token.field}` is given two different values")
        elif token.field == "id" and "," in token.value:
            if any_of:
                raise InvalidRequest.at("q", "only one `id:` may have several ids")
            any_of = [_field_term("id", one) for one in token.value.rstrip(",").split(",")]
        elif token.field:
            terms.append(_field_term(token.field, token.value))
        elif token.name:
            terms.append(_argument_term(token))
        else:
            loose.append(token.value)
    for token in _tokens("text", query.text(TEXT)):
        if token.name:  # an argument, or part of an error such as "status=500"
            terms.append(replace(_argument_term(token), words=_words(token.text)))
        else:
            loose.append(token.text if token.field else token.value)
    for token in _tokens("arg", query.text(ARG)):
        if not token.name:
            raise InvalidRequest.at(
                "arg",
                f"expected name=value, got {messages.clip(token.text, 50)!r}; put a value that"
                " has spaces in double quotes",
            )
        terms.append(_argument_term(token))
    keys = {one.name: query.text(one) for one in (TENANT, PARTITION_KEY, CONCURRENCY_KEY)}
    terms += [_field_term(name, key) for name, key in keys.items() if key is not None]
    if any(parameter.name in query for parameter in PARAMETERS):
        parameters.setdefault("state", "any")  # the user may not know the job's state
    content = _alternatives(terms, loose)
    # A query is a list of alternatives, and each id multiplies them. So only one list is allowed.
    if any_of:
        content = tuple((one, *others) for one in any_of for others in content or [()])
    return ParsedSearch(parameters, content)


def suggest(text: str) -> str | None:
    """Rewrite what looks like names and values in the syntax of `q`; None if nothing does."""
    # A search that finds nothing offers this to the user. It is never applied unasked.
    rewritten = _PAIR.sub(_as_term, text.strip())
    return None if rewritten == text.strip() else rewritten


def _as_term(pair: re.Match[str]) -> str:
    name = pair["name"]
    value = pair["value"]
    if name is None or (pair["sign"] == ":" and name in _FIELDS.split("|")):
        return pair[0]
    is_state = name == "state" and value in get_args(SearchState)
    # `state`, `job` and `workflow` are common names of arguments too, and as filters they would
    # refuse most values.
    is_filter = is_state or name in _FILTERS - {"state", "job", "workflow"}
    return f"{name}{':' if is_filter else '='}{value}"


def _alternatives(terms: list[Term], loose: list[str]) -> Query:
    """Several loose words match one by one, or as one value: `Jane Doe` needs no quotes."""
    whole = (*terms, _loose_term(" ".join(loose))) if loose else tuple(terms)
    worded = [_loose_term(text) for text in loose if words_of(text)]
    if len(loose) > 1 and worded:
        return whole, (*terms, *worded)
    return (whole,) if whole else ()


def _tokens(name: str, text: str | None) -> Iterator[_Token]:
    for count, found in enumerate(_TOKEN.finditer(text or "")):
        if count == MAX_TERMS:
            raise InvalidRequest.at(name, f"more than {MAX_TERMS} terms: leave some out")
        value = found["value"]
        if found["name"] and found.end() < len(found.string):  # as copied from a summary
            value = value.removesuffix(",")
        field = (found["field"] or "").lower()
        value = _unquote(value.lower() if field == "state" else value)
        yield _Token(field, _unquote(found["name"] or ""), value, found[0])


def _unquote(text: str) -> str:
    if not re.fullmatch(_QUOTED, text, re.DOTALL):
        return text
    return re.sub(r'\\(["\\])', r"\1", text[1:-1])


def _spellings(text: str) -> tuple[str, ...]:
    """`19.90` may be stored as that text, or as the number whose text is `19.9`."""
    number = text_of(float(text)) if _DECIMAL.fullmatch(text) else None
    return (text.lower(),) if number in (None, text) else (text, str(number))


def _words(text: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(words_of(text)))[:MAX_TERMS]


def _argument_term(token: _Token) -> Term:
    values = _spellings(token.value)
    path = token.name.lower()
    # The search ignores case. An erase needs `typed`, since `aB3` may be another customer than
    # `Ab3`.
    return Term(values=values, typed=token.value, place="argument", path=path)


def _loose_term(text: str) -> Term:
    return replace(_id_term(text), values=_spellings(text), words=_words(text))


def _id_term(text: str) -> Term:
    with suppress(ValueError):
        return Term(job=decode_job_id(text))
    with suppress(ValueError):
        job, nominal_ms = decode_execution_id(text)
        return Term(job=job, nominal_ms=nominal_ms)
    return Term()


def tenant_term(given: str) -> Term:
    """Return the term that holds for the jobs of a tenant."""
    tenant = messages.tenant_text(given)
    return Term(values=(tenant.lower(),), typed=tenant, place="tenant")


def _field_term(field: str, value: str) -> Term:
    if field == "tenant":
        if not value:
            raise InvalidRequest.at("q", "`tenant:` needs a value")
        return tenant_term(value)
    if field in _KEYS:
        return Term(values=(value.lower(),), place=_KEYS[field])
    if field == "error":
        if not words_of(value):
            raise InvalidRequest.at("q", f"`error:` needs a word, got {messages.clip(value, 50)!r}")
        return Term(words=_words(value))
    # A workflow's id is among the names of each of its steps.
    if re.fullmatch(r"wf-[0-9]+", value):
        return Term(values=(value,))
    term = _id_term(value)
    if not term.job:
        raise InvalidRequest.at(
            "q",
            "`id:` needs the id of an execution, job or workflow, got"
            f" {messages.clip(value, 50)!r}; for an argument, write id=…",
        )
    return term


def parse_filter(call: ScopedCall, query: QueryString, state: str, content: Query) -> Filter:
    """Parse the parameters of a search. Raises InvalidRequest."""
    finished = query.time_range("finished")
    return Filter(
        queue=query.queue(),
        task=query.text(TASK_OR_EMPTY),
        job=query.job(),
        states=(EXECUTION_STATES[state],) if state in messages.ENDED else None,
        tag=query.tag(),
        worker=query.text(WORKER),
        error_type=query.text(ERROR_TYPE),
        idempotency_key=query.text(IDEMPOTENCY_KEY),
        label=_parse_workflow(query),
        content=content,
        # Matching a sensitive argument would let a reader confirm a guess of its value.
        sensitive=call.services.state.declarations.tasks.sensitive if content else {},
        from_ms=finished.from_ms,
        before_ms=finished.before_ms,
        scope=call.patterns,
    )


def _parse_workflow(query: QueryString) -> str | None:
    text = query.get("workflow")
    if text is not None and decode_workflow_id(text) < 0:
        detail = id_hint(text, f"expected an id such as wf-4096, got {messages.clip(text, 50)!r}")
        raise InvalidRequest.at("workflow", detail)
    return None if text is None else workflow_label(decode_workflow_id(text))


async def unsent_rows(call: ScopedCall, conditions: dict[str, str]) -> list[tuple[str, UnsentRows]]:
    """Return the outboxes' rows whose jobs may match a filter. Call it before a scan of the jobs.

    A row that is sent in between is then counted or found, and never neither.
    """
    query, content = parse_search(conditions)
    state = conditions.get("state", "unfinished")
    is_of_past = query.keys() & {"created_before", "finished_after", "finished_before"}
    if is_of_past or state not in ("unfinished", "scheduled", "finished"):
        return []
    services = call.services
    receipts = services.state.row_receipts
    # A new leader has no reports yet, but its receipts show that there have been relays.
    may_lack_relays = len(services.member_list.nodes) > 1 and receipts.size > 0
    reports = services.outbox_reports
    await reports.wait_for_news(services.replica.term, may_lack_relays=may_lack_relays)
    found = reports.matching(parse_filter(call, query, state, content))
    return [(name, rows) for name, rows in found if rows.queue is None or call.may_use(rows.queue)]
