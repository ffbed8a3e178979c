"""Matches a request's method and path to a route.

In a pattern, a segment in braces matches any one segment. A literal path wins over patterns for
every method, so `/v1/jobs/batch` never means the job `batch`. Among patterns, the one with the
longer literal prefix wins, so `/v1/jobs/by-name/explain` means the job named `explain`. HEAD is
served wherever GET is (RFC 9110, section 9.1).
"""

# Compiled with mypyc.

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from urllib.parse import unquote

from timeball.client.errors import InvalidRequest, MethodNotAllowed, NotFound
from timeball.client.messages import clip
from timeball.cluster.api.auth.permissions import Permission
from timeball.cluster.api.encoding.handler_results import Handler
from timeball.cluster.http.messages import NO_PARAMETERS


@dataclass(frozen=True, kw_only=True, eq=False)
class Route:
    """What the request pipeline needs of an endpoint; see `routes.route_of`."""

    method: str
    pattern: str
    handler: Handler
    permission: Permission | None = None
    """What an API key needs. With None, no key is enough."""
    long_poll: bool = False
    """Whether every request is a long poll, even before its handler has said so."""
    leader: bool = False
    """Whether only the leader serves it; other nodes forward."""
    prefers_leader: bool = False
    """Whether other nodes forward if they can, and otherwise serve it themselves."""
    plain: bool = False
    """Whether it has one fixed format, without content negotiation."""
    write: bool = False
    """Whether a lost response leaves the outcome unknown."""
    enqueues: bool = False
    """Whether an overrun leader may refuse it without calling the handler."""


class _Shape:
    """The patterns that have their parameters at the same positions, by their literal segments."""

    def __init__(self, places: tuple[int, ...]) -> None:
        self.places = places
        self._patterns: dict[tuple[str, ...], tuple[tuple[str, ...], dict[str, Route]]] = {}

    def methods_at(self, segments: list[str]) -> dict[str, Route]:
        """Return the mutable map of a pattern's routes by method."""
        names = tuple(segments[place][1:-1] for place in self.places)
        known, methods = self._patterns.setdefault(self._between(segments), (names, {}))
        assert known == names, "patterns of one shape must use the same parameter names"
        return methods

    def match(self, given: list[str]) -> tuple[dict[str, Route], dict[str, str]] | None:
        """Return the routes by method and the parameters. Raises InvalidRequest for bad UTF-8."""
        found = self._patterns.get(self._between(given))
        if found is None:
            return None
        names, methods = found
        parameters: dict[str, str] = {}
        for name, place in zip(names, self.places, strict=True):
            part = given[place]
            if not part:
                return None
            parameters[name] = _decoded(name, part) if "%" in part else part
        return methods, parameters

    def _between(self, segments: list[str]) -> tuple[str, ...]:
        fixed = segments.copy()
        for place in self.places:
            fixed[place] = ""
        return tuple(fixed)


def _decoded(name: str, part: str) -> str:
    try:
        return unquote(part, errors="strict")
    except UnicodeDecodeError as error:
        raise InvalidRequest.at(name, "the path is not valid UTF-8") from error


class Router:
    """Finds the route of a request."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._literal: dict[str, dict[str, Route]] = {}
        self._shapes: dict[int, list[_Shape]] = {}
        for route in routes:
            methods = self._methods_at(route.pattern)
            assert route.method not in methods, "two routes with one method and pattern"
            methods[route.method] = route

    def _methods_at(self, pattern: str) -> dict[str, Route]:
        if "{" not in pattern:
            return self._literal.setdefault(pattern, {})
        segments = pattern.split("/")
        places = tuple(place for place, segment in enumerate(segments) if segment.startswith("{"))
        shapes = self._shapes.setdefault(len(segments), [])
        for shape in shapes:
            if shape.places == places:
                return shape.methods_at(segments)
        shape = _Shape(places)
        shapes.append(shape)
        # `find` takes the first match, so the shape whose parameters come latest is first.
        shapes.sort(key=lambda shape: shape.places, reverse=True)
        return shape.methods_at(segments)

    def find(self, method: str, path: str) -> tuple[Route, dict[str, str]]:
        """Return the route and its path parameters. Raises NotFound or MethodNotAllowed."""
        wanted = "GET" if method == "HEAD" else method
        literal = self._literal.get(path)
        if literal is not None:
            if wanted in literal:
                return literal[wanted], NO_PARAMETERS
            raise MethodNotAllowed.among(method, _with_head(literal))
        allowed: set[str] = set()
        # The path is split before it is decoded, so that a name can contain an escaped slash.
        given = path.split("/")
        for shape in self._shapes.get(len(given), ()):
            found = shape.match(given)
            if found is None:
                continue
            methods, parameters = found
            if wanted in methods:
                return methods[wanted], parameters
            allowed.update(methods)
        if allowed:
            raise MethodNotAllowed.among(method, _with_head(allowed))
        if (api_start := path.find("/v1/", 1)) > 0 and not path[:api_start].startswith("/v1/"):
            raise NotFound(
                f"a node's URL has no path: remove {clip(path[:api_start], 200)} from it "
                "(TIMEBALL_URLS)"
            )
        hint = "/v1/openapi.json lists the routes"
        if "" in given[1:]:
            hint = "the path has an empty id or name, or an extra slash"
        raise NotFound(f"no route {clip(path, 200)}: {hint}")


def _with_head(methods: Collection[str]) -> set[str]:
    return {*methods, "HEAD"} if "GET" in methods else set(methods)
