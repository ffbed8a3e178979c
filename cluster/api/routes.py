"""The nouns of the interface: whoever has routes stands here."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from timeball.cluster.api.consistency import confirming_not_found
from timeball.cluster.api.endpoints.claims import Claims
from timeball.cluster.api.endpoints.cluster import ClusterReports
from timeball.cluster.api.endpoints.dead_letters import DeadLetters
from timeball.cluster.api.endpoints.events import Events
from timeball.cluster.api.endpoints.executions import Executions
from timeball.cluster.api.endpoints.explain import Explanations
from timeball.cluster.api.endpoints.job_updates import Changes
from timeball.cluster.api.endpoints.jobs import Jobs
from timeball.cluster.api.endpoints.queues import Queues
from timeball.cluster.api.endpoints.triggers import Occurrences
from timeball.cluster.api.endpoints.workers import Workers
from timeball.cluster.api.openapi import Description
from timeball.cluster.api.router import Route
from timeball.cluster.api.services import Services


def all_routes(services: Services, scrape: Callable[[], Awaitable[bytes]]) -> list[Route]:
    """Every route of a node; each has an entry in `operations` that says what it means."""
    replicated = (
        Jobs(services),
        Changes(services),
        Occurrences(services),
        Queues(services),
        Explanations(services),
        Executions(services),
        Claims(services),
        Workers(services),
        DeadLetters(services),
    )
    routes = [
        confirming_not_found(route, services.replica) if route.method == "GET" else route
        for noun in replicated
        for route in noun.routes()
    ]
    local = (Events(services), ClusterReports(services, scrape), Description())
    return routes + [route for noun in local for route in noun.routes()]
