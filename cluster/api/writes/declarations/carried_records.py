"""Converts the record of a schedule that an export carries to another cluster."""

from __future__ import annotations

from timeball.client import messages
from timeball.cluster.services.node import Services
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import CarriedRecord
from timeball.cluster.wire.timestamps import parse_timestamp


def parse_record(services: Services, record: messages.ScheduleRecord) -> CarriedRecord:
    """Return a record in log form. Raises InvalidRequest, or an error about the feature level."""
    services.require_level(feature_levels.CARRIED_RECORDS, "the `record` of a schedule")
    now_ms = services.now_ms()
    skipped = [parse_timestamp(time, "record.skipped") for time in record.skipped]
    succeeded_ms = 0
    if record.previous_success is not None:
        succeeded_ms = parse_timestamp(record.previous_success, "record.previous_success")
    resume_ms = 0
    if record.paused and record.resumes is not None:
        resume_ms = max(parse_timestamp(record.resumes, "record.resumes"), 1)
    return CarriedRecord(
        runs=record.runs,
        succeeded_ms=min(succeeded_ms, now_ms),
        # The state counts skips, and a time that has passed since the export needs none.
        skips=sum(time_ms > now_ms for time_ms in skipped),
        is_paused=record.paused,
        pause_reason=record.pause_reason,
        resume_ms=resume_ms,
    )
