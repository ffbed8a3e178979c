"""Loads and checks the records of named limits. They follow the executions in a snapshot."""

from __future__ import annotations

from timeball.cluster.state.apply.named_limits import is_valid_definition, is_valid_override
from timeball.cluster.state.schema.named_limits import (
    AnyLimitRecord,
    KeyRecord,
    LeaseShare,
    LimitDefinition,
    OverrideRecord,
)
from timeball.cluster.state.snapshot.job_loader import refuse
from timeball.cluster.state.store import Store


def load_limit_record(store: Store, record: AnyLimitRecord) -> None:
    """Add one record. Raises `ValueError` if it is invalid."""
    limits = store.limits
    match record:
        case LimitDefinition(name):
            if name in limits.definitions or not is_valid_definition(record):
                refuse(f"limit {name!r} is invalid or appears twice")
            limits.define(record)
        case OverrideRecord(limit, key, override):
            if limit not in limits.definitions or not is_valid_override(key, override):
                refuse(f"the override of key {key!r} of limit {limit!r} is invalid")
            limits.set_override(limit, key, override)
        case KeyRecord(limit, key):
            is_new = limits.state(limit, key) is None
            meter = limits.load_key(record).meter
            if not is_new or not (meter is None or meter.is_valid(store.log_time_ms)):
                refuse(f"the usage of key {key!r} of limit {limit!r} is invalid or appears twice")
        case LeaseShare(token):
            if token not in store.leased or token in limits.shares:
                refuse(f"the share of lease {token} has no lease or appears twice")
            limits.set_share(token, record, not store.leased[token].is_idle)
    limits.changed.clear()
