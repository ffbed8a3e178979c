"""`/metrics` names the version of the text format that every scraper reads."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual

ACCEPTED = {
    "only 0.0.4": "text/plain;version=0.0.4",
    "Prometheus 2": "application/openmetrics-text;version=1.0.0,application/openmetrics-text;"
    "version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
    "Prometheus 3": "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,"
    "application/openmetrics-text;version=0.0.1;q=0.5,text/plain;version=1.0.0;"
    "escaping=allow-utf-8;q=0.4,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
}


@pytest.mark.parametrize("scraper", ACCEPTED)
@virtual
async def test_metrics_are_served_as_version_0_0_4(scraper):
    nodes = await AuthNodes().start()
    await nodes.client().create(queue="mail.eu-1")
    reply = await nodes.ask(ADMIN, "GET", "/metrics", accept=ACCEPTED[scraper])
    assert reply.response.content_type == "text/plain; version=0.0.4; charset=utf-8"
    families = text_string_to_metric_families(reply.body.decode())
    names = {name for x in families for sample in x.samples for name in (x.name, *sample.labels)}
    assert "queue" in names
    assert all(name.isidentifier() for name in names)  # only version 1.0.0 allows others
