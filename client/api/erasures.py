"""The client method that erases finished jobs (decision 0054)."""

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Unpack, cast

from timeball.client import errors, messages
from timeball.client.api import facts
from timeball.client.api.base import paginate
from timeball.client.api.bulk import BulkFilterKeywords, CommonFilters, filter_fields
from timeball.client.api.stored_values import MAX_SEARCH_MS, StoreCalls
from timeball.client.messages import EndedStateName, ErasePage, Erasure, NotErased
from timeball.client.store import copies
from timeball.client.store.access import GiveUpPolicy, StoreHealth
from timeball.client.store.objects import HOW_TO_SET
from timeball.client.transport.encoding import encode_request, target
from timeball.client.transport.flow import HttpCall

_PAGE_MS = 60_000
"""The cluster may need this long to find the relatives of a page's matches."""
_IN_FLIGHT_MS = 2_000
"""The time for a request to arrive that names no barrier, as one of another client may do."""


class EraseFilterKeywords(CommonFilters, total=False):
    """The filters of a bulk action, with a state in which an execution has ended."""

    state: EndedStateName


class ErasureCalls(StoreCalls):
    """The method of `Client` that erases jobs."""

    @facts.changes(one_deadline=False)
    async def erase_jobs(
        self,
        *ids: str,
        dry_run: bool = False,
        on_progress: Callable[[str], None] | None = None,
        **filters: Unpack[EraseFilterKeywords],
    ) -> Erasure:
        """Delete finished jobs with all their values, from every node and from the object store.

        Their children, reactions, notifications and workflows go with them. A node that is down
        erases them when it returns. If the call is interrupted, repeat it. It needs an admin's key
        that is not limited to queues.

        Args:
            ids: The ids of jobs, executions or workflows.
            dry_run: Only find what would be erased.
            on_progress: During a long search, it gets texts that say how far that has come.
            filters: Instead of ids, the filters of `start_bulk`. They also match sensitive
                arguments.

        Raises:
            InvalidRequest: Both ids and filters are given, or neither.
            Conflict: The filter `job` has the id of one run of a schedule.
        """
        if bool(ids) is bool(filters):
            raise errors.InvalidRequest("pass either ids or filters, such as args={'customer': 7}")
        selections = [_filter_for(one) for one in ids] or [cast("BulkFilterKeywords", filters)]
        erased: dict[str, None] = {}
        unfinished: dict[str, NotErased] = {}
        uncertain: dict[str, NotErased] = {}
        values: set[str] = set()
        warnings: dict[str, None] = {}
        # Each id has its own search, and two searches may find the same relatives. So the results
        # are collected by id.
        for selection in selections:
            async for page in self._erase_pages(filter_fields(selection)):
                # Only ids are sent back, because a filter may be personal data and must not reach
                # the log.
                kept = [] if dry_run else await self._erase(page.ids)
                erased |= dict.fromkeys([one for one in page.ids if one not in kept])
                unfinished |= {one: _reopened(one) for one in kept}
                unfinished |= {one.id: one for one in page.unfinished}
                uncertain |= {one.id: one for one in page.uncertain}
                values.update(page.stored_values)
                if page.incomplete is not None:
                    warnings[f"the search was incomplete: {page.incomplete}"] = None
                if on_progress is not None and page.progress:
                    on_progress(f"{page.progress}; {len(erased)} matched so far")
        deleted = 0
        try:
            deleted = await self._delete_values(sorted(values)) if values and not dry_run else 0
        # The jobs are already erased, so the caller must still get the result.
        except errors.TimeballError as error:
            later = "until a worker's clean-up deletes those that no other job uses"
            warnings[f"{len(values)} values may remain in the store {later}: {error}"] = None
        return Erasure(
            erased=list(erased),
            unfinished=[one for one in unfinished.values() if one.id not in erased],
            uncertain=[one for one in uncertain.values() if one.id not in erased],
            stored_values=deleted,
            warnings=list(warnings),
        )

    def _erase_pages(self, fields: dict[str, Any]) -> AsyncIterator[ErasePage]:
        def find(cursor: str | None) -> Awaitable[ErasePage]:
            body = encode_request({"filter": fields, "cursor": cursor})
            call = HttpCall("POST", "/v1/erasures/preview", ErasePage, body, writes=False)
            return self._call(call._replace(wait_ms=_PAGE_MS))

        return paginate(find)

    async def _erase(self, ids: list[str]) -> list[str]:
        """Return the ids that the cluster has kept."""
        kept = []
        for start in range(0, len(ids), messages.MAX_ERASED_IDS):
            body = encode_request({"ids": ids[start : start + messages.MAX_ERASED_IDS]})
            call = HttpCall("POST", "/v1/erasures", messages.RecordsErased, body)
            kept += (await self._call(call)).kept
        return kept

    async def _delete_values(self, hashes: list[str]) -> int:
        """Delete the values that nothing else uses, and return their number.

        A request with an equal value may be about to rely on a copy. So the copies are first
        retired, and only deleted if the value is still unused after the barrier has been raised.
        """
        if (store := await self._find_store()) is None:
            raise errors.InvalidRequest(f"this process has no store: {HOW_TO_SET}")
        give_up = GiveUpPolicy(each_ms=self.timeout_ms, retries_refusals=False)
        access = self._access(store, give_up, StoreHealth())
        info = await self._store_info()
        # In the wrong store nothing would be found, and the real copies would remain unreported.
        if info.ids and set(info.ids).isdisjoint(await copies.ids_of(access)):
            raise errors.InvalidRequest(f"no worker of this cluster uses the store {store.name}")
        retired = {x: await copies.retire(access, x, info) for x in await self._unused(hashes)}
        if retired:
            await self._pause(_IN_FLIGHT_MS)
        # The "barrier" mode searches nothing: it leaves out the values of requests in progress. The
        # search after it finds the references that were committed before the barrier.
        unused = await self._unused([one for one, keys in retired.items() if keys], "barrier")
        unused = await self._unused(unused)
        for one in unused:
            for key in retired[one]:
                await access.delete(key)
        return len(unused)

    async def _unused(self, hashes: list[str], mode: str = "local") -> list[str]:
        """Ask only one node, because another may be down; see `POST /v1/store/unused`."""
        digits = 2 * messages.STORED_PREFIX_BYTES
        unused = set[str]()
        wait_ms = MAX_SEARCH_MS if mode == "local" else 0
        for start in range(0, len(hashes), messages.MAX_STORED_PREFIXES):
            prefixes = [
                one[:digits] for one in hashes[start : start + messages.MAX_STORED_PREFIXES]
            ]
            body = encode_request({"prefixes": prefixes})
            path = target("/v1/store/unused", {mode: True})
            call = HttpCall("POST", path, messages.UnusedValues, body)
            found = await self._call(call._replace(writes=False, wait_ms=wait_ms))
            unused.update(found.prefixes)
        return [one for one in hashes if one[:digits] in unused]


def _filter_for(given: str) -> BulkFilterKeywords:
    if not re.fullmatch(r"(wf-|[0-9]+-)?[0-9]+", given):
        detail = f"expected a job, execution or workflow id, got {messages.clip(given, 50)!r}"
        raise errors.InvalidRequest.at("ids", detail)
    if given.startswith("wf-"):
        return {"workflow": given}
    job_id, dash, _ = given.partition("-")
    # The filter `job` alone would match every run of a schedule.
    return {"job": job_id, "query": f"id:{given}"} if dash else {"job": job_id}


def _reopened(given: str) -> NotErased:
    return NotErased(
        id=given, kind="workflow" if given.startswith("wf-") else "job", state="in use"
    )
