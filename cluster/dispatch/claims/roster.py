"""The rule that says which worker can take a job (decision 0048).

A worker takes a job if all of these hold:

- It has the job's task, the tags that the job requires, and the version that the job is pinned to.
- Its code has not declined the job's arguments.
- It belongs to the job's app, or offers that app's tag, or names no app.
- Its version is not draining, or the job is pinned to it, or the job is a *leftover*: the app has
  an active version, but no active worker can take the job.

The last two depend on the other workers of the queue, including those that have scaled to zero: a
job requires the tag of its app only if a worker of another app has its task; see `owners`.
A claim gets an execution if its `offer` covers the execution's `needs`. `takes` compares the same
two, so the slots, "drained" and the reports of stuck work agree with the claims.

Tags alone cannot keep a draining version's claim from jobs that require none. So a pinned execution
is filed under a task name of its own, and such a claim names only those and leftovers. Leftovers
are counted by a scan on request, because an index by argument names would cost every job.

A job's app travels in a header of its payload. The node moves it to the job's shared options, so it
takes no memory per job and changes no idempotency fingerprint.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Final, Literal, NamedTuple

from timeball.cluster.dispatch.claims.lanes import Needs
from timeball.cluster.dispatch.claims.needs import (
    APP_TAG,
    UNLIKE_TAG,
    pinned_suffix,
    task_names,
    versions_in,
)
from timeball.cluster.state.schema.durable import VERSION_TAG
from timeball.cluster.state.schema.worker_profiles import LEFTOVER
from timeball.wheel import NOTHING, Tasks

_MAX_CACHED: Final = 10_000


class Profile(NamedTuple):
    """What a worker can run in one queue."""

    tasks: Tasks = None
    """None if it takes any task."""
    tags: frozenset[str] = NOTHING
    apps: frozenset[str] = NOTHING
    """Empty if it names none. It then takes the jobs of any app."""
    code: str = ""
    """The hash of its tasks' parameters; see `declines`."""

    @property
    def versions(self) -> tuple[str, ...]:
        """The versions of its apps, as `APP@VERSION`."""
        return versions_in(self.tags)

    @property
    def app_names(self) -> frozenset[str]:
        """Its apps. A worker may name them only in its versions."""
        return self.apps or frozenset(version.partition("@")[0] for version in self.versions)

    @property
    def plain_tags(self) -> frozenset[str]:
        """Its tags without those of its versions."""
        return self.tags.difference(VERSION_TAG + each for each in self.versions)

    @property
    def fleet(self) -> object:
        """Equal for the workers that replace each other in a deploy."""
        return self.app_names, self.plain_tags

    def is_draining(self, draining: Collection[str]) -> bool:
        """Return whether it has one of these versions."""
        return any(version in draining for version in self.versions)


class Mismatch(NamedTuple):
    """Why no worker takes a job. `detail` has the app, the versions or the tags."""

    reason: Literal["no_worker", "version", "task", "app", "tags", "arguments", "draining"]
    task: str
    detail: str = ""


class Roster:
    """The workers of one queue at one moment.

    Attributes:
        current: The profiles of the running workers.
        active: Those that are not draining, and the latest of each fleet that has scaled to zero.
        draining: The draining profiles, with or without a worker.
        replaced: Those that may have leftovers: their app has an active version, with other code.
    """

    def __init__(
        self,
        current: Iterable[Profile],
        stored: Sequence[Profile],
        draining: Collection[str],
        latest: Mapping[str, Profile],
    ) -> None:
        """`stored` is oldest first. `latest` has each app's latest active profile in any queue."""
        self.current = frozenset(current)
        self.stored = stored
        self._draining_versions = draining
        self.draining = {one for one in (*stored, *self.current) if one.is_draining(draining)}
        self.active = set(self.current - self.draining)
        # A fleet without workers may have scaled to zero, and its jobs must wait for it. Only its
        # latest profile counts, and a running worker of the fleet replaces that.
        absent = {one.fleet: one for one in stored if one not in self.draining}
        if absent:
            for one in self.active:
                absent.pop(one.fleet, None)
        self._known = {*self.current, *self.draining, *absent.values()}
        self.active.update(one for one in absent.values() if not _is_outdated(one, latest))
        active_apps = set(latest).union(*(one.app_names for one in self.active))
        covered = {(one.fleet, one.tasks, one.code) for one in self.active}
        self.replaced = {
            one
            for one in self.draining
            if one.app_names & active_apps and (one.fleet, one.tasks, one.code) not in covered
        }
        self._needs: dict[Needs, Needs] = {}

    @cached_property
    def shared_tasks(self) -> dict[str, frozenset[str]]:
        """The task names that workers of different apps have, each with those apps."""
        if len({one.apps for one in self._known if one.apps}) <= 1:
            return {}
        found: dict[str, set[frozenset[str]]] = {}
        for apps, tasks in {(one.apps, one.tasks) for one in self._known if one.apps}:
            for task in tasks or ():
                found.setdefault(task, set()).add(apps)
        return {task: NOTHING.union(*apps) for task, apps in found.items() if len(apps) > 1}

    @cached_property
    def _sharing_apps(self) -> frozenset[str]:
        return NOTHING.union(*self.shared_tasks.values())

    @cached_property
    def owners(self) -> dict[str, frozenset[str]]:
        """For each task, the apps that all its workers have, apart from those that name none.

        A job of such an app needs no tag, so a queue with one app pays nothing for the rule.
        """
        found: dict[str, frozenset[str]] = {}
        for apps, tasks in {(one.apps, one.tasks) for one in self._known if one.apps}:
            for task in tasks or ():
                found[task] = apps & found[task] if task in found else apps
        return found

    def needs(self, own: Needs) -> Needs:
        """Return the needs of an unpinned execution, which differ if it is a leftover."""
        if (needs := self._needs.get(own)) is None:
            needs = own
            task = own[1]
            leftover = needs[0], task + LEFTOVER
            has_taker = self.any_takes(needs, self.active)
            # A draining version gets only what no active one can run, or it would never drain.
            if task and not has_taker and self.able(leftover, self.replaced):
                needs = leftover
            if len(self._needs) < _MAX_CACHED:
                self._needs[own] = needs
        return needs

    def offer(self, profile: Profile) -> tuple[frozenset[str], Tasks]:
        """Return the tags and tasks of a worker's claims. `Declines` adds the `unlike:` tags."""
        tags = profile.tags
        tasks = profile.tasks
        if tasks is not None and (versions := versions_in(tags)):
            tasks = task_names(tasks, versions, profile.is_draining(self._draining_versions))
        if self.shared_tasks:
            # A worker that names no app takes the jobs of any, so it offers all of them.
            tags = tags.union(APP_TAG + app for app in profile.apps or self._sharing_apps)
        return tags, tasks

    def takes(self, profile: Profile, needs: Needs) -> bool:
        """Return whether a worker's claims get an execution with these needs."""
        (tags, tasks) = self.offer(profile)
        (requires, task) = needs
        if task and tasks is not None and task not in tasks:
            return False
        # A job that some code has declined requires `unlike:CODE`, which all other code offers.
        has_tags = all(tag in tags or tag.startswith(UNLIKE_TAG) for tag in requires)
        return has_tags and UNLIKE_TAG + profile.code not in requires

    def able(self, needs: Needs, profiles: Iterable[Profile]) -> list[Profile]:
        """Return those of the profiles that take an execution."""
        return [one for one in profiles if self.takes(one, needs)]

    def any_takes(self, needs: Needs, profiles: Iterable[Profile]) -> bool:
        """Return whether one of the profiles takes an execution. There may be thousands."""
        return any(self.takes(one, needs) for one in profiles)

    def mismatch(self, needs: Needs, profiles: Collection[Profile]) -> Mismatch | None:
        """Return the first condition that leaves none of the profiles; None if one is able."""
        if self.any_takes(needs, profiles):
            return None
        requires = set(needs[0])
        task = needs[1].removesuffix(LEFTOVER)
        wanted = set(versions_in(frozenset(requires)))
        for version in wanted:
            task = task.removesuffix(pinned_suffix(version))
        if needs[1].endswith(LEFTOVER):
            wanted = {x for one in self.able(needs, self.replaced) for x in one.versions}
        if wanted and not (profiles := [x for x in profiles if wanted.intersection(x.versions)]):
            return Mismatch("version", task, ", ".join(sorted(wanted)))
        if not profiles:
            return Mismatch("no_worker", task)
        if not (profiles := [x for x in profiles if not task or not x.tasks or task in x.tasks]):
            return Mismatch("task", task)
        apps = tuple(tag for tag in requires if tag.startswith(APP_TAG))
        if not (profiles := self.able((apps, ""), profiles)):
            return Mismatch("app", task, apps[0].removeprefix(APP_TAG))
        tags = tuple(x for x in needs[0] if not x.startswith((APP_TAG, UNLIKE_TAG, VERSION_TAG)))
        if not (profiles := self.able((tags, ""), profiles)):
            return Mismatch("tags", task, ", ".join(tags))
        if not (profiles := self.able((needs[0], ""), profiles)):
            return Mismatch("arguments", task)
        versions = {x for one in profiles for x in one.versions if x in self._draining_versions}
        return Mismatch("draining", task, ", ".join(sorted(versions)))


def _is_outdated(profile: Profile, latest: Mapping[str, Profile]) -> bool:
    """Whether one of its apps has had workers of another active version since, in any queue."""
    return any(
        version not in latest.get(version.partition("@")[0], profile).versions
        for version in profile.versions
    )
