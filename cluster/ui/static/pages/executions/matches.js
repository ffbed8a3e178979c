/** Runs a search, says how far it got, and continues it on request. */

import { Card, empty, historyNotice, loaded, notice } from "../../components/layout.js";
import { get, messageOf } from "../../lib/api.js";
import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { hrefWith } from "../../lib/router.js";
import { dateTime, now } from "../../lib/time.js";
import { useLayoutEffect, useRef, useState } from "../../vendor/preact-hooks.js";
import { exportButtons } from "./export.js";
import { executionTable, rowKey } from "./results.js";
import { useSelection } from "./selection.js";

/** @import {Query} from "../../lib/api.js" */
/** @import {View} from "../../lib/html.js" */

const PAGE_SIZE = 50;
/** The node bounds each request. After this many, the user decides whether to go on. */
const MAX_REQUESTS = 10;

/**
 * An execution that has finished between two requests is listed once, in its later state.
 * @param {Api.SearchPage} page
 * @param {Api.SearchPage} next
 */
function joined(page, next) {
  const rows = new Map([...page.executions, ...next.executions].map((one) => [rowKey(one), one]));
  const history = next.history.state === "complete" ? page.history : next.history;
  return { ...next, history, executions: [...rows.values()] };
}

/**
 * Only a search of one request is kept current: polling a longer one would repeat its whole scan.
 * @param {Query} query
 */
function useSearch(query) {
  /** @typedef {{page: Api.SearchPage, wanted: number, busy: boolean, error?: unknown}} Continued */
  const [continued, setContinued] = useState(/** @type {Continued | null} */ (null));
  const status = useRef({ continued: false, closed: false, loadedMs: 0 }).current;
  /** @type {(changes: Query) => Promise<Api.SearchPage>} */
  const request = (changes) => get("v1/history/executions", { ...query, ...changes });
  /** @type {import("../../lib/polling.js").Polled<Api.SearchPage>} */
  const first = usePoll(
    async (previous) => (status.continued && previous) || request({ limit: PAGE_SIZE }),
    [],
    5_000,
  );

  /**
   * @param {Api.SearchPage} page
   * @param {number} wanted
   */
  async function extend(page, wanted) {
    status.continued = true;
    status.loadedMs ||= now();
    let error;
    for (let sent = 0; sent < MAX_REQUESTS && !error && !status.closed; sent++) {
      if (!page.cursor || page.executions.length >= wanted) break;
      setContinued({ page, wanted, busy: true });
      try {
        const limit = wanted - page.executions.length;
        page = joined(page, await request({ cursor: page.cursor, limit }));
      } catch (caught) {
        error = caught;
      }
    }
    setContinued({ page, wanted, busy: false, error });
  }

  useLayoutEffect(() => {
    const page = first.data;
    if (!status.continued && page?.cursor && page.executions.length < PAGE_SIZE)
      extend(page, PAGE_SIZE);
  }, [first.data]);
  useLayoutEffect(
    () => () => {
      status.closed = true;
    },
    [],
  );
  const { page = first.data, wanted = PAGE_SIZE, busy = false, error } = continued ?? {};
  return {
    polled: continued ? { data: page } : first,
    frozenMs: status.loadedMs,
    busy,
    error,
    full: (page?.executions.length ?? 0) >= wanted,
    more: () => page && !busy && extend(page, page.executions.length + PAGE_SIZE),
  };
}

/** @param {Api.SearchPage} page */
function reach({ progress }) {
  if (!progress) return "";
  const { detail, reached_at: at } = progress;
  return `It has ${at ? detail.replace(at, dateTime(at)) : detail}.`;
}

/** @param {Api.SearchPage} page */
function suggestion({ suggestion: q }) {
  return q && html`Did you mean <a href=${hrefWith({ q })}><code>${q}</code></a>?${" "}`;
}

/** @param {{title: string, query: Query, help: View, controls: View}} props Its key must change with the query. */
export function Matches(props) {
  const [round, setRound] = useState(0);
  return html`<${Search} key=${round} ...${props} again=${() => setRound(round + 1)} />`;
}

/** @param {Parameters<typeof Matches>[0] & {again: () => void}} props */
function Search({ title, query, help, controls, again }) {
  const { polled, frozenMs, busy, error, full, more } = useSearch(query);
  const page = polled.data;
  const rows = page?.executions ?? [];
  const { checkbox, bar, isEmpty = true } = useSelection(rows);
  const amount = page?.cursor
    ? `${plural(rows.length, "execution")} so far`
    : plural(rows.length, "execution");
  const aside =
    page &&
    html`<span class="muted" role="status">${amount}</span>
      ${(rows.length > 0 || page.cursor) && isEmpty && controls}
      ${rows.length > 0 && exportButtons(rows)}`;
  /** @param {Api.SearchPage} page */
  const unfinished = (page) => html`<div class="pager reach" aria-busy=${busy}>
    <p role="status">
      <strong>${busy ? "Searching…" : full ? "There may be more." : "This search is incomplete."}</strong>
      ${" "}<span class="muted">${reach(page)}</span>
    </p>
    <button type="button" aria-disabled=${busy} onClick=${more}>${full ? "Show more" : "Continue searching"}</button>
  </div>`;
  return html`
    ${
      frozenMs > 0 &&
      notice(
        "info",
        html`<strong>This list no longer updates.</strong> It is from ${dateTime(frozenMs)}.
          <span class="links"><button type="button" onClick=${again}>Search again</button></span>`,
      )
    }
    ${historyNotice(page?.history)}
    ${page?.warnings?.map((warning) => notice("warning", warning))}
    <${Card} title=${title} aside=${aside}>
      ${loaded(polled, (page) => [
        rows.length > 0
          ? [bar, executionTable("Executions", rows, checkbox)]
          : page.cursor
            ? empty("No match so far", suggestion(page))
            : empty("No executions match", [suggestion(page), help]),
        page.cursor && unfinished(page),
      ])}
    <//>
    ${error && notice("bad", `The search was interrupted. ${messageOf(error)}`)}`;
}
