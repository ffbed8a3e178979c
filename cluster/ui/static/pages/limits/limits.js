/** The list of named limits, and the page of one with its keys. */

import { field, filterForm } from "../../components/forms.js";
import { Card, empty, facts, loaded, PageHeader, segments } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { badge, link, tally, timestamp } from "../../components/values.js";
import { get, path } from "../../lib/api.js";
import { count } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { href } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { dateTime } from "../../lib/time.js";
import { rateText } from "../queues/waiting.js";
import { limitControls } from "./controls.js";

/** @import {Route} from "../../lib/router.js" */
/** @import {Polled} from "../../lib/polling.js" */

/** @param {Route} route */
export function LimitsPage({ query: { cursor } }) {
  /** @type {Polled<Api.LimitList>} */
  const polled = usePoll(() => get("v1/limits", { limit: 100, cursor }), [cursor]);
  const none = empty("No named limits", "A worker declares those of its app when it starts.");
  return html`
    <${PageHeader} title="Limits" />
    <div class="card">${loaded(polled, (list) => limitTable("Limits", list) ?? none)}</div>`;
}

/** @param {Route} route */
export function LimitPage({ id, query: { key, overridden, cursor } }) {
  /** @type {Polled<Api.LimitView>} */
  const polled = usePoll(() => get(path`v1/limits/${id}`), [id]);
  /** @returns {Promise<Pick<Api.LimitList, "limits" | "cursor">>} */
  async function loadKeys() {
    if (key) return { limits: [await get(path`v1/limits/${id}`, { key })], cursor: null };
    return get(path`v1/limits/${id}/keys`, { limit: 50, overridden, cursor });
  }
  const keys = usePoll(loadKeys, [id, key, overridden, cursor], 5_000);
  const tabs = segments("Keys to list", [
    { text: "Busiest", href: href("limits", id), current: !key && !overridden },
    { text: "Overridden", href: href("limits", id, { overridden: "true" }), current: !!overridden },
  ]);
  const details = (/** @type {Api.LimitView} */ limit) => html`
    <div class="card body">
      ${facts([
        ["Allowance of each key", allowanceText(limit)],
        ["Declared by", limit.declared_by],
        ["Held until", timestamp(limit.held_until_at)],
        ["Held back", tally(limit.waiting)],
        ["Running", tally(limit.running)],
      ])}
    </div>
    ${filterForm(field("Find a key", "key", key))}
    <${Card} title="Keys" aside=${tabs}>
      ${loaded(keys, (list) => limitTable("Keys", list) ?? empty("No such keys at the moment"))}
    <//>`;
  const { data } = polled;
  return html`
    <${PageHeader} title=${id} parent=${["limits", "Limits"]} status=${data && stateBadge(data)}>
      ${data && limitControls(data)}
    <//>
    ${loaded(polled, details)}`;
}

/**
 * @param {"Limits" | "Keys"} label
 * @param {Pick<Api.LimitList, "limits" | "cursor">} list
 */
function limitTable(label, { limits, cursor }) {
  if (!limits.length) return null;
  const rows = table(label, limits, (limit) => limit.key ?? limit.name, [
    label === "Keys"
      ? { title: "Key", cell: ({ key }) => key || html`<span class="muted">(none)</span>` }
      : { title: "Limit", cell: ({ name }) => link("limits", name) },
    { title: "State", cell: stateBadge },
    { title: "Held back", kind: "number", cell: (limit) => tally(limit.waiting) },
    { title: "Running", kind: "number", cell: (limit) => tally(limit.running) },
    label === "Keys" && { title: "Used", kind: "number", cell: (limit) => tally(limit.used) },
    { title: "Allowance", kind: "fill wrap optional", cell: allowanceText },
    can("operate") && { title: "Actions", kind: "actions", cell: limitControls },
  ]);
  return [rows, pager(cursor)];
}

/** @param {Api.LimitView} limit */
function stateBadge({ exists, paused, held_until_at: until }) {
  if (!exists) return badge("undeclared", "bad");
  if (paused || !until) return badge(paused ? "paused" : "active");
  return html`<span title="Until ${dateTime(until)}">${badge("held", "warning")}</span>`;
}

/** @param {Api.LimitView} limit */
function allowanceText({ exists, max_concurrency: places, rate_limit: rate, overridden }) {
  const parts = [places && `${count(places)} at once`, rate && rateText(rate)].filter(Boolean);
  const text = parts.join(", ") || (exists ? "Unlimited" : "None yet");
  return overridden.length ? `${text} (overridden)` : text;
}

/**
 * Links to the keys that a job uses.
 * @param {readonly Api.LimitUse[] | undefined} uses
 */
export function limitLinks(uses) {
  if (!uses?.length) return null;
  return uses.map(({ name, key, cost = 1 }) => {
    const text = `${name}${key ? `: ${key}` : ""}${cost > 1 ? ` (cost ${count(cost)})` : ""}`;
    return html`<div><a href=${href("limits", name, { key: key || null })}>${text}</a></div>`;
  });
}
