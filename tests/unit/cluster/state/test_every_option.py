"""Finds the options of a job by inspection, and names any that a size or a reaction forgets."""

import msgspec
from msgspec import inspect
from msgspec.structs import replace

from timeball.client import messages
from timeball.client.tasks.endings import _REFUSED
from timeball.cluster.api.parsing.job_options import weight_of_options
from timeball.cluster.state.model.sizes import settings_bytes
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY
from timeball.cluster.state.schema.definitions import Options

LONG = 10_000
FIXED_LENGTH = ("debounce.digest", "on_end.retry.backoff")
ADDED_AFTER_PARSING = ("workflow.", "put.", "scheduled.")
NOT_OF_A_REACTION = {
    "tenant",
    "derived",
    "payload",
    "idempotency",
    "expires_after_ms",
    "deadline_ms",
}
"""A reaction runs once for each ending, however late."""


def samples(kind, path=""):
    """Yield the path of each text within a type, and a value in which only that text is long."""
    match kind:
        case inspect.StrType():
            yield path, "x" * LONG
        case inspect.BytesType():
            yield path, b"x" * LONG
        case inspect.UnionType():
            for one in kind.types:
                yield from samples(one, path)
        case inspect.VarTupleType():
            yield from ((at, (value,)) for at, value in samples(kind.item_type, path))
        case inspect.StructType():
            for field in () if path and kind.cls is Options else kind.fields:
                for at, value in samples(field.type, f"{path}.{field.name}".lstrip(".")):
                    yield at, replace(smallest(kind), **{field.name: value})
        case _:
            fixed = (inspect.IntType, inspect.FloatType, inspect.BoolType, inspect.NoneType)
            assert isinstance(kind, (*fixed, inspect.LiteralType)), f"add a sample for {path}"


def smallest(kind):
    if isinstance(kind, inspect.StructType):
        return kind.cls(**{x.name: smallest(x.type) for x in kind.fields if x.required})
    empty = {inspect.StrType: "", inspect.BytesType: b"", inspect.VarTupleType: ()}
    return empty.get(type(kind), 0)


def forgotten_by(size_of, exempt):
    found = dict(samples(inspect.type_info(Options)))
    assert {"tags", "limits.key", "on_end.partition_key"} <= found.keys()
    return [at for at, one in found.items() if size_of(one) < LONG and not at.startswith(exempt)]


def test_every_text_of_an_option_counts_towards_the_memory_budget():
    assert forgotten_by(lambda one: settings_bytes(DEFAULT_POLICY, one), FIXED_LENGTH) == []


def test_every_text_of_an_option_counts_towards_the_size_of_its_log_entry():
    assert forgotten_by(weight_of_options, FIXED_LENGTH + ADDED_AFTER_PARSING) == []


def test_reaction_keeps_or_refuses_every_option_of_its_task():
    options = {field.name for field in msgspec.structs.fields(messages.NewJob)}
    assert options - {*messages.Reaction.__struct_fields__, *_REFUSED} == NOT_OF_A_REACTION
