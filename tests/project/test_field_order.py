"""Code that unpacks a struct by position agrees with the struct's field order."""

import msgspec

from support.workflows.state_driver import Driver
from timeball.client import messages
from timeball.cluster.api.parsing import jobs as parser
from timeball.cluster.state.schema import definitions, operations, workflows


def test_new_job_struct_field_order_matches_what_create_unpacks():
    expected = (
        "queue payload first_ms delay_ms timetable priority partition_key retry timeout_ms"
        " idempotency_key fingerprint options key_rule tenant"
    )
    assert " ".join(operations.NewJob.__struct_fields__) == expected


def test_job_request_field_order_matches_what_the_parser_unpacks():
    fields = messages.NewJob.__struct_fields__
    expected = (
        "queue payload schedule priority partition_key retry timeout_ms idempotency_key"
        " idempotency expires_at"
    )
    assert " ".join(fields[: parser._FIRST_OPTION]) == expected
    assert fields[parser._TENANT :] == ("tenant", "derived")
    assert not any(msgspec.structs.astuple(messages.NewJob())[parser._FIRST_OPTION :])


def test_newer_job_option_is_stored_only_when_it_is_set():
    class Later(definitions.Options, frozen=True):
        owner: str = ""

    released = ("", (), ("a",), 0, 0)
    newer = definitions.Options.__struct_defaults__[len(released) :]
    assert definitions.Options(tags=("a",)).stored() == released
    assert Later(tags=("a",)).stored() == released
    assert Later(tags=("a",), owner="me").stored() == (*released, *newer, "me")


def test_newer_fields_change_neither_stored_steps_nor_the_digest():
    class Options(definitions.Options, frozen=True):
        owner: str = ""

    class NewJob(operations.NewJob, frozen=True):
        owner: str = ""

    class Step(workflows.StepDefinition, frozen=True):
        owner: str = ""

    def graph(step, job, options):
        second = job("q", b"", options=options(task="t"))
        return [step("a", job("q", b"")), step("b", second, (0,), workflows.ALWAYS)]

    now = graph(workflows.StepDefinition, operations.NewJob, definitions.Options)
    later = graph(Step, NewJob, Options)
    assert workflows.encode_steps(later) == workflows.encode_steps(now)
    assert workflows.decode_steps(workflows.encode_steps(now)) == now

    driver = Driver()
    driver.id = driver.apply(operations.CreateWorkflow(workflows.GraphPart(now))).id
    digest = driver.machine.digest()
    driver.workflow.subgraphs[0].graph.steps[:] = later
    assert driver.machine.digest() == digest
