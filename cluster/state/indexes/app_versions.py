"""The order in which the versions of each app were deployed, and what the latest ones declare."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.declarations import (
    MAX_APP_VERSIONS,
    MAX_RECORDED_VERSIONS,
    Subject,
    Variant,
    app_of,
)

VERSION_BYTES = 400
_VARIANT_BYTES = 600 + 100 * MAX_RECORDED_VERSIONS


class AppVersions:
    """Versions that declare a subject alike share one variant, so a deploy stores only its changes.

    A version is in at most one variant of a subject, and every variant has a version. For example,
    limit "api" has the variants 500 for (shop@1, shop@2) and 5 for (shop@3,).
    """

    def __init__(self) -> None:
        self.order: dict[str, tuple[str, ...]] = {}
        """By app: its versions, with the one that was last deployed or resumed first."""
        self._variants: dict[str, dict[Subject, tuple[Variant, ...]]] = {}
        self.size = 0
        """Their bytes in the memory budget."""

    def of_app(self, app: str) -> list[Variant]:
        return [one for variants in self._variants.get(app, {}).values() for one in variants]

    def of_version(self, version: str) -> list[Variant]:
        """Return what a version is known to declare, or to lack."""
        return [one for one in self.of_app(app_of(version)) if version in one.versions]

    def is_recorded(self, version: str) -> bool:
        """Return whether any of a version's declarations is known."""
        by_subject = self._variants.get(app_of(version), {})
        return any(version in one.versions for each in by_subject.values() for one in each)

    def variants(self, app: str, subject: Subject) -> tuple[Variant, ...]:
        """Return the ways in which an app's versions declare a subject."""
        return self._variants.get(app, {}).get(subject, ())

    def declaring(self, app: str, subject: Subject, fingerprint: str) -> tuple[str, ...]:
        """Return the versions that declare a subject with this fingerprint."""
        variants = self.variants(app, subject)
        return next((one.versions for one in variants if one.fingerprint == fingerprint), ())

    def rank(self, version: str) -> int:
        """Return how many versions are later. One that is not known yet has -1: it is new."""
        order = self.order.get(app_of(version), ())
        return order.index(version) if version in order else -1

    def make_latest(self, version: str) -> None:
        """Move or add a version to the front, and forget what is beyond the bounds."""
        before = self.order.get(app_of(version), ())
        # The order is kept for many more versions than their declarations, which are large. A
        # version that is not in it counts as new, and its workers would take charge.
        order = (version, *(one for one in before if one != version))[:MAX_APP_VERSIONS]
        self.order[app_of(version)] = order
        self.size += VERSION_BYTES * (len(order) - len(before))
        if len(order) > MAX_RECORDED_VERSIONS:
            self.forget(order[MAX_RECORDED_VERSIONS])

    def assign(self, new: Variant) -> None:
        """Move `new.versions` to the variant with its fingerprint, which is added if necessary."""
        app = app_of(new.versions[0])
        kept = {x.fingerprint: _without(x, new.versions) for x in self.variants(app, new.subject)}
        # `new` may come without content if its fingerprint is stored, so the stored variant is
        # kept.
        if (known := kept.get(new.fingerprint)) is not None:
            new = replace(known, versions=known.versions + new.versions)
        self._put(app, new.subject, (kept | {new.fingerprint: new}).values())

    def forget(self, version: str) -> None:
        """Forget what a version declares. It keeps its rank."""
        app = app_of(version)
        for own in self.of_version(version):
            variants = self.variants(app, own.subject)
            self._put(app, own.subject, [_without(one, [version]) for one in variants])

    def _put(self, app: str, subject: Subject, variants: Iterable[Variant]) -> None:
        kept = tuple(x for x in variants if x.versions)
        by_subject = self._variants.setdefault(app, {})
        self.size += sum(map(variant_size, kept)) - sum(
            map(variant_size, by_subject.get(subject, ()))
        )
        by_subject[subject] = kept
        if not kept:
            del by_subject[subject]
        if not by_subject:
            del self._variants[app]


def _without(variant: Variant, versions: Sequence[str]) -> Variant:
    return replace(variant, versions=tuple(one for one in variant.versions if one not in versions))


def variant_size(variant: Variant) -> int:
    """Return a variant's bytes in the memory budget, with room for all versions to share it."""
    # Adding a version to a stored variant then never grows it, and needs no check for room.
    return _VARIANT_BYTES + len(variant.content) + sum(map(string_bytes, variant.subject))
