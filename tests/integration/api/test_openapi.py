"""Fuzzes the whole OpenAPI description against three real nodes.

Schemathesis generates valid and invalid requests, in JSON and MessagePack. Each response must have
a documented status, media type, headers and schema. No status may be 500 or above, except a
documented and transient 503. A request that the schema forbids must be rejected with the name of
the field. Each operation must succeed at least once. The seed is fixed.

Set `TIMEBALL_OPENAPI_EXAMPLES` for a larger run than the suite's. Counts are printed.
"""

import asyncio
import itertools
import os
import re
import socket
import time
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from typing import Any

import jsonschema_rs
import msgspec
import pytest
import pytest_asyncio
import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, reject, settings
from schemathesis import GenerationMode
from schemathesis.config import SchemathesisConfig
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from support.api_keys import ADMIN
from support.real_clusters import RealCluster
from timeball.client.messages import CheckpointResults, Problem
from timeball.cluster.api.openapi import build
from timeball.cluster.api.parsing.job_options import NO_EXPIRY
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

LARGE = "TIMEBALL_OPENAPI_EXAMPLES"
EXAMPLES = int(os.environ.get(LARGE, "8"))
ANSWER_S = 20.0
REPEATS = 5
HELD, DEAD = 8, 2
FORMER = "former"
LATER = {"type": "after", "delay_ms": 10**9}
RULE = {"condition": {"kind": "cluster_near_limit"}, "job": {}}
LIMIT = {"max_concurrency": 1}
DAILY = {"expression": "@daily"}
CONDITIONS = ("Idempotency-Key", "Timeball-Request-Id", "If-Match", "If-None-Match")
UNGUESSABLE = (
    *("cursor", "job", "job_id", "workflow", "queue", "retry", "idempotency", "idempotency_key"),
)
"""Left out of every other good request, so that more than refusals is seen."""
INSTANTS = {
    **dict.fromkeys(
        ("start", "after", "died_after", "due_after", "created_after"), "2026-01-01T00:00:00Z"
    ),
    **dict.fromkeys(
        ("until", "died_before", "due_before", "created_before"), "2026-01-03T00:00:00Z"
    ),
    **dict.fromkeys(("finished_after", "at_after"), "2026-01-01T00:00:00Z"),
    **dict.fromkeys(("before", "finished_before", "at_before"), "2026-01-03T00:00:00Z"),
    "counted_at": "2026-01-03T00:00:00Z",
}
OWN_RULES = (
    "ui_url",
    "include_output",
    "by",
    "condition",
    "counted_at",
    *("schedule", "payload", "result", "start", "until", "after", "cursor", "job"),
    *("job_id", "died_after", "died_before", r"retry\.delays_ms", r"retry\.max_ms"),
    *("idempotency", "idempotency_key", "idempotency-key", "timeball-request-id", "if-none-match"),
    *("last-event-id", "due_after", "due_before", "created_after", "created_before"),
    *("expires_at", "if-match", "before", "finished_after", "finished_before", "step_ms", "when"),
    *("workflow", "debounce", "filter", "to_queue", "force", "args", "remove", "q", "arg", "text"),
    *("raft", "http", "at", "at_after", "at_before", "versions", "forward_ids", "ids"),
    *("execution_id", "value", r"limits\.state", "on_end", "drop_messages", "keep_messages"),
)
"""Fields with rules beyond their schema: what it admits may still be refused for these. (`if-match`
has a pattern, which Schemathesis does not heed at boundaries.)"""
FRACTION = r"Expected `[^`]*\bint\b[^`]*`, got `float`"
"""To JSON Schema 5.0 is an integer; numbers here are strict."""
BETWEEN_FIELDS = ("give either `version` or `execution_id`", "must be a version of the same app")
BETWEEN_FIELDS += ("allowed only with `job`", "needs `queues`: a key for all queues")
BETWEEN_FIELDS += ("the action `retry_parked` needs it", "only `go_on` and `retry_parked` accept")
BETWEEN_FIELDS += ("this name is put twice", "expected at most 1000000 for a queue")
NO_TIMESTAMP = "expected an ISO 8601 timestamp"
"""In any field. The format `date-time` would forbid forms of ISO 8601 that nodes accept."""
BESIDE_STEPS = "has no effect on a job with `steps`: set it on the steps"

DOCUMENT = build()
CHECKPOINT_WRITE = jsonschema_rs.validator_for(
    {"$ref": "#/components/schemas/CheckpointWrite", "components": DOCUMENT["components"]}
)
SCHEMA = schemathesis.openapi.from_dict(
    DOCUMENT,
    config=SchemathesisConfig.from_dict(
        {
            "seed": 7,
            "generation": {"database": "none", "deterministic": True, "max-examples": EXAMPLES},
            "checks": {
                "positive_data_acceptance": {"enabled": False},  # `check_problem` is stricter
                "negative_data_rejection": {
                    "expected-statuses": [400, 404, 405, 406, 412, 413, 415]
                },
            },
        }
    ),
)
OPERATIONS = {found.ok().label: found.ok() for found in SCHEMA.get_all_operations()}
RUNS = [
    (label, mode)
    for label, found in OPERATIONS.items()
    for mode in GenerationMode
    if mode.is_positive or found.body or found.query or found.headers  # else nothing can be wrong
]
AS_DESCRIBED = [
    status_code_conformance,
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
]
SETTINGS = settings(
    max_examples=EXAMPLES,
    derandomize=True,
    database=None,
    deadline=None,
    phases=(Phase.explicit, Phase.generate),  # a failing request is printed; smaller ones cost time
    suppress_health_check=list(HealthCheck),
)


@schemathesis.serializer("application/msgpack")
def pack(ctx: schemathesis.SerializationContext, value: Any) -> bytes:
    try:
        return msgspec.msgpack.encode(value)
    except OverflowError:  # MessagePack has no such integers
        reject()


@schemathesis.deserializer("application/msgpack", "application/problem+msgpack")
def unpack(ctx: schemathesis.DeserializationContext, response: schemathesis.Response) -> Any:
    return msgspec.msgpack.decode(response.content)


class Fuzzed:
    """The cluster, and resources for requests to refer to. Renewed for every operation."""

    def __init__(self, cluster: RealCluster) -> None:
        self.nodes, self.node = cluster.urls, cluster.names[0]
        self.names, first = cluster.names, cluster.settings.nodes[0]
        self.addresses = {"raft": str(first.raft), "http": str(first.http)}
        self.urls = itertools.cycle(self.nodes)
        self.session = requests.Session()
        self.session.trust_env = False  # looking for proxies takes longer than the request
        self.session.headers.update(ADMIN.headers)
        self.session.verify = str(cluster.ca_file)
        self.counts: Counter[tuple[str, int]] = Counter()
        self.asked_well: set[str] = set()
        self.paths: dict[str, list[str]] = {}
        self.held: Iterator[dict[str, Any]] = iter(())
        self.dead: list[str] = []
        self.step = ""

    def judge(self, case: schemathesis.Case) -> None:
        """Send one request, to each node in turn, and check the response against the document."""
        label = case.operation.label
        positive = case.meta is not None and case.meta.generation.mode.is_positive
        self._aim(case)
        if positive:
            self.asked_well.add(label)
            mends = zlib.crc32(repr((case.path_parameters, case.query, case.body)).encode()) % 2
            # Until an operation has succeeded, send each request unchanged, then corrected.
            if min(statuses(self, label), default=400) >= 300:
                self._check(case, positive=True)
                mends = mends or min(statuses(self, label)) >= 300
                if not mends:
                    return
            if mends:
                self._mend(case)
        self._check(case, positive=positive)

    def _check(self, case: schemathesis.Case, *, positive: bool) -> None:
        label = case.operation.label
        if case.path.startswith("/v1/cluster/members"):
            self._keep_members(case)
        response = self._ask(case, positive=positive)
        self.counts[label, response.status_code] += 1
        # These two report an invalid job in its result, so 200 can be a rejection too.
        by_job = case.path in ("/v1/schedules/check", "/v1/schedules/apply")
        refused = by_job and response.status_code == 200 and b"refused" in response.content
        if case.path == "/v1/executions/checkpoint" and response.status_code == 200:
            refused = not positive and refuses_each_invalid_write(case, response)
        case.validate_response(response, checks=AS_DESCRIBED if refused else None)
        if response.status_code >= 400 and response.request.method != "HEAD":
            check_problem(response, positive=positive)

    def _ask(self, case: schemathesis.Case, *, positive: bool) -> schemathesis.Response:
        """A node of a busy machine may be without a leader for a moment: then it says so."""
        for _ in range(REPEATS):
            response = case.call(
                next(self.urls),
                self.session,
                ADMIN.headers,
                timeout=ANSWER_S,
                verify=self.session.verify,
            )
            if response.status_code != 503:
                break
            case.validate_response(response, checks=AS_DESCRIBED)
            check_problem(response, positive=positive)
            time.sleep(float(response.headers["retry-after"][0]))
        return response

    # --- what requests are about -------------------------------------------------------------

    def renew(self) -> None:
        """Make what the next requests can be about: jobs, held executions and dead ones."""
        self._post("/v1/cluster/resume", None)  # an earlier case may have paused it
        once = self._post("/v1/jobs", {"queue": "aim", "schedule": LATER})
        named = self._post("/v1/jobs/by-name/aim", {"schedule": {"type": "cron", **DAILY}}, "PUT")
        key = {"name": "aim", "roles": ["read"]}  # 409 if it is still there
        self.session.post(next(self.urls) + "/v1/apikeys", json=key, timeout=ANSWER_S)
        self._post("/v1/jobs/batch", {"jobs": [{"queue": "held"}] * HELD})
        claim = {"queue": "held", "worker": "w", "wait_ms": 5000, "lease_ms": 3_600_000}
        held: list[dict[str, Any]] = []
        while len(held) < HELD:
            claimed = self._post("/v1/claims", claim | {"max_executions": HELD - len(held)})
            assert claimed["executions"], "what was created is not due"
            held += claimed["executions"]
        holds = [{name: one[name] for name in ("execution_id", "token")} for one in held]
        failures = [hold | {"non_retryable": True} for hold in holds[:DEAD]]
        self._post("/v1/executions/fail", {"items": failures})
        self.held = itertools.cycle(holds[DEAD:])
        self.dead = [hold["execution_id"] for hold in holds[:DEAD]]
        self._post("/v1/workflows", {"steps": {"a": {"queue": "steps"}}})
        (step,) = self._post("/v1/claims", claim | {"queue": "steps", "max_executions": 1})[
            "executions"
        ]
        self.step = step["execution_id"]
        workflow = self._post("/v1/workflows", {"steps": {"a": {"queue": "aim"}}})["workflow_id"]
        self._post(f"/v1/workflows/{workflow}/cancel", None)  # so that it can be retried
        action = self._post("/v1/bulk", {"action": "empty", "filter": {"queue": "unused"}})
        self._post("/v1/notification-rules/aim", RULE, "PUT")
        self._post("/v1/limits/aim", LIMIT, "PATCH")
        task = {"name": "aim", "queue": "aim", "fingerprint": "1", "definition": {}}
        self._post("/v1/tasks", {"tasks": [task]})
        self.paths = {
            "task": ["aim"],
            "bulk_id": [action["bulk_id"]],
            "workflow_id": [workflow],
            "job_id": [once["job_id"], named["job_id"], held[-1]["job_id"]],
            "execution_id": [once["execution_id"], held[0]["execution_id"]],
            "request_id": [claimed["request_id"]],
            "name": ["aim", self.node],
        }
        for _ in self.nodes:  # each of them has it, whichever is asked
            self._post("/v1/cluster?consistency=strong", None, "GET")

    def add_and_remove_a_member(self) -> None:
        """Give removals a name to succeed with. Its ports are bound here, and accept nothing."""
        with socket.socket() as raft, socket.socket() as http:
            member = {"name": FORMER}
            for field, held in (("raft", raft), ("http", http)):
                held.bind(("127.0.0.1", 0))
                member[field] = f"127.0.0.1:{held.getsockname()[1]}"
            self._post("/v1/cluster/members", member)
            self._post(f"/v1/cluster/members/{FORMER}", None, "DELETE")

    def _keep_members(self, case: schemathesis.Case) -> None:
        """Remove no node, and never make the nodes connect to a generated address."""
        if case.method == "DELETE" and (case.path_parameters or {}).get("name") in self.names:
            case.path_parameters["name"] = FORMER
        for field, own in self.addresses.items() if isinstance(case.body, dict) else ():
            if ":" in str(value := case.body.get(field)) and isinstance(value, str):
                case.body[field] = own if len(value) <= 300 else value

    def _post(self, path: str, body: Any, method: str = "POST") -> Any:
        answer = self.session.request(method, next(self.urls) + path, json=body, timeout=ANSWER_S)
        assert answer.status_code < 300, answer.text
        return answer.json()

    def _aim(self, case: schemathesis.Case) -> None:
        """Point every other request at an existing resource, and keep all waits short."""
        for name, found in self.paths.items():
            value = (case.path_parameters or {}).get(name)
            if isinstance(value, str) and sum(value.encode()) % 2:
                case.path_parameters[name] = found[len(value) % len(found)]
        query = case.query or {}
        index = str(query.get("min_index"))
        if re.fullmatch(r"\d{1,16}", index, re.ASCII) and int(index) < 2**53:
            query["min_index"] = int(index) % 2  # a future position is rejected with 503
        if case.path == "/v1/events":  # the stream would never end, or would wait for future events
            case.query = query = {"follow": "false", **query}
            for part, name in ((query, "after"), (case.headers, "Last-Event-ID")):
                if part and re.match(r"\d{1,16}(-|\Z)", str(part.get(name))):
                    part[name] = "oldest"
        if "/streams/" in case.path:
            case.query = query = {"follow": "false", **query}
        if query.get("follow") == "true":
            query["follow"] = "false"  # such a stream has no end
        wait = case.body.get("wait_ms") if isinstance(case.body, dict) else None
        if type(wait) is int and 0 < wait <= 60_000:
            case.body["wait_ms"] = wait % 10

    def _mend(self, case: schemathesis.Case) -> None:
        """Make a request satisfy the rules beyond the schema, and refer to existing resources."""
        for name in CONDITIONS:
            case.headers.pop(name, None)
        for name in UNGUESSABLE:
            (case.query or {}).pop(name, None)
        for name, value in INSTANTS.items():
            if name in (case.query or {}):
                case.query[name] = value
        if isinstance(case.body, dict):
            case.body = _mended(case.body)
            if isinstance(case.body.get("items"), list):
                case.body["items"][0] |= next(self.held)
            if case.path == "/v1/workers/{worker}":
                for place, served in enumerate(case.body["queues"]):
                    served["queue"] = f"served-{place}"
            if case.path == "/v1/store/uses":
                for user in case.body["users"]:
                    user["queue"] = "stored"
            if case.path == "/v1/outbox/report":
                for rows in case.body["unsent"]:
                    rows["queue"] = "reported"
            if "versions" in case.body:
                case.body["versions"] = ["declaring@1"]
            if case.path == "/v1/declarations/check":
                case.body = {"queues": {"limits": [{"name": "checked", "app": "aim"}]}}
            if case.path in ("/v1/tasks", "/v1/queues"):
                for declared in case.body.get(case.path.removeprefix("/v1/"), ()):
                    declared["queue"] = "declared"
            if case.path.startswith("/v1/tasks/"):
                case.body, case.path_parameters["task"] = {}, "aim"
            if case.path == "/v1/versions/move":
                case.body = {"version": "aim@1", "to": "aim@2"}
            if case.path == "/v1/erasures":
                case.body = {"ids": self.dead}
            if case.path.endswith("/hold"):
                case.body = {"delay_ms": 1}
            if case.path.startswith("/v1/cluster/"):
                case.body |= self.addresses if "members" in case.path else {}
                case.body |= {"name": self.node} if "name" in case.body else {}
            if case.path.endswith("/pause"):  # it excludes `until`
                case.body.pop("for_ms", None)
            if case.path.endswith(("/rerun", "/skip")):
                case.body = {}
            if case.path == "/v1/workflows":
                case.body["steps"] = {name: {} for name in case.body["steps"]}
            if case.path.startswith("/v1/bulk"):
                to_queue = "moved" if case.body["action"] == "move" else None
                case.body |= {"filter": {"queue": "unused"}, "to_queue": to_queue}
                checkpoint = "a" if case.body["action"] == "retry_parked" else None
                case.body |= {"from_checkpoint": checkpoint, "difference": None}
            if case.path.startswith("/v1/notification-rules"):
                case.body |= RULE | {"ui_url": "", "include_output": False, "by": ""}
            if case.path.endswith("/reply"):
                case.query = {"message_id": "m"}
            if case.path in ("/v1/messages", "/v1/requests"):
                case.body = {"name": "m", "execution_id": next(self.held)["execution_id"]}
            if case.path.endswith("/continue"):
                hold, case.body = next(self.held), {}
                self._post("/v1/executions/complete", {"items": [hold]})
                case.path_parameters["execution_id"] = hold["execution_id"]
            if case.path.endswith("/end-sleep"):
                hold, case.body = next(self.held), {}
                sleep = {"name": f"s{self.counts.total()}", "kind": "sleep", "delay_ms": 3_600_000}
                self._post("/v1/executions/checkpoint", {"items": [hold | sleep]})
                case.path_parameters["execution_id"] = hold["execution_id"]
            if case.path.endswith(("/go-on", "/retry-parked")):
                hold = next(self.held)
                case.body = {} if case.path.endswith("/go-on") else {"from_checkpoint": "a"}
                parked = {"parked": {"message": "why", "difference": "d"}}
                self._post("/v1/executions/checkpoint", {"items": [hold | {"name": "a"}]})
                self._post("/v1/executions/suspend", {"items": [hold | parked]})
                case.path_parameters["execution_id"] = hold["execution_id"]
            if "execution_ids" in case.body:
                case.body["execution_ids"] = self.dead
            if "token" in case.body:
                hold = next(self.held)
                case.path_parameters["execution_id"] = hold["execution_id"]
                case.body["token"] = hold["token"]
        if "job_id" in (case.path_parameters or {}):
            case.path_parameters["job_id"] = self.paths["job_id"][1]
            if case.path.endswith("/skip"):  # an earlier case may have paused it
                self._post(f"/v1/jobs/{self.paths['job_id'][1]}/resume", None)
        elif "workflow_id" in (case.path_parameters or {}):
            case.path_parameters["workflow_id"] = self.paths["workflow_id"][0]
        elif "bulk_id" in (case.path_parameters or {}):
            case.path_parameters["bulk_id"] = self.paths["bulk_id"][0]
        elif case.path.endswith("/parents"):
            case.path_parameters["execution_id"] = self.step
        elif "execution_id" in (case.path_parameters or {}) and not isinstance(case.body, dict):
            case.path_parameters["execution_id"] = self.paths["execution_id"][0]
        elif "name" in (case.path_parameters or {}):
            case.path_parameters["name"] = self.paths["name"][case.path.startswith("/v1/cluster")]
            if case.path.startswith("/v1/notification-rules"):  # an earlier case may delete it
                self._post("/v1/notification-rules/aim", RULE, "PUT")
            if case.path.startswith("/v1/limits"):
                self._post("/v1/limits/aim", LIMIT, "PATCH")


def _mended(part: Any) -> Any:
    if isinstance(part, list):
        return [_mended(inner) for inner in part]
    if not isinstance(part, dict):
        return part
    if "type" in part:
        return {"type": "cron", **DAILY}
    return {
        name: INSTANTS.get(name, _mended(inner))
        for name, inner in part.items()
        if name not in UNGUESSABLE
    }


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def fuzzed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Fuzzed]:
    cluster = RealCluster.in_directory(tmp_path_factory.mktemp("fuzzed"))
    async with cluster:
        await cluster.leader()
        for name in cluster.names:  # workflows need the latest level
            while (await cluster.view(name)).feature_level < SUPPORTED_LEVEL:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        fuzzed = Fuzzed(cluster)
        fuzzed.add_and_remove_a_member()
        yield fuzzed
        fuzzed.session.close()
        term = {view.term for name in cluster.names if (view := await cluster.view(name))}
    for name in cluster.names:
        log = cluster.log_path(name).read_text("utf-8")
        assert "Traceback" not in log, f"node {name}: {log[-3000:]}"
    print(f"\n{fuzzed.counts.total()} requests; terms {term}")
    for label in sorted({label for label, _ in fuzzed.counts}):
        print(f"{label}: {statuses(fuzzed, label)}")


def statuses(fuzzed: Fuzzed, label: str) -> dict[int, int]:
    return {status: n for (name, status), n in sorted(fuzzed.counts.items()) if name == label}


@pytest.mark.timeout(7_200 if LARGE in os.environ else 120)
@pytest.mark.parametrize(("label", "mode"), RUNS)
def test_responses_to_fuzzed_requests_match_the_openapi_description(
    label: str, mode: GenerationMode, fuzzed: Fuzzed
) -> None:
    @SETTINGS
    @given(case=OPERATIONS[label].as_strategy(generation_mode=mode))
    def ask(case: schemathesis.Case) -> None:
        fuzzed.judge(case)

    fuzzed.renew()
    ask()


def test_every_fuzzed_operation_succeeded_at_least_once(fuzzed: Fuzzed) -> None:
    found = {label: statuses(fuzzed, label) for label in fuzzed.asked_well}
    assert not {label: counts for label, counts in found.items() if min(counts) >= 300}


if LARGE in os.environ:  # to make these requests takes long, even where none is sent

    @pytest.fixture
    def renewed(fuzzed: Fuzzed) -> Fuzzed:
        fuzzed.renew()
        return fuzzed

    @pytest.mark.timeout(7_200)
    @SCHEMA.parametrize()
    @SETTINGS
    def test_responses_to_boundary_values_match_the_openapi_description(
        case: schemathesis.Case, renewed: Fuzzed
    ) -> None:
        renewed.judge(case)


def decoded(response: schemathesis.Response, message: type) -> Any:
    (kind,) = response.headers["content-type"]
    decode = msgspec.msgpack.decode if kind.endswith("msgpack") else msgspec.json.decode
    return decode(response.content, type=message)


def refuses_each_invalid_write(case: schemathesis.Case, response: schemathesis.Response) -> bool:
    """A batch of checkpoints rejects an item in its result: with 400 and the name of a field."""
    results = decoded(response, CheckpointResults).results
    pairs = zip(case.body["items"], results, strict=True)
    invalid = [result for item, result in pairs if not CHECKPOINT_WRITE.is_valid(item)]
    return bool(invalid) and all(
        (result.verdict, result.status) == ("refused", 400) and result.problem.errors
        for result in invalid
    )


def check_problem(response: schemathesis.Response, *, positive: bool) -> None:
    """A problem document matches its response, and a bad request names a field.

    A request that the schema allows is rejected only for rules that no schema can express.
    """
    problem = decoded(response, Problem)
    assert problem.status == response.status_code
    assert problem.title
    if response.status_code in (400, 413):
        assert problem.errors
        assert all(error.field and error.detail for error in problem.errors)
        for error in problem.errors if positive else ():
            if re.fullmatch(FRACTION, error.detail) or error.detail == BESIDE_STEPS:
                continue
            if error.detail.endswith("is declared twice") or error.detail == NO_EXPIRY:
                continue
            if error.detail.startswith((*BETWEEN_FIELDS, NO_TIMESTAMP)):
                continue
            exchange = (problem, response.request.headers, response.request.body)
            assert re.search(rf"(^|\.)({'|'.join(OWN_RULES)})\b", error.field), (
                "the schema admits this: it should say more, or the field stand in OWN_RULES",
                *exchange,
            )
