/** Erases finished jobs: finds them and their copies, asks for confirmation, and sends their ids. */

import { caveat, dialogButton, formDialog } from "../../components/actions.js";
import { notice } from "../../components/layout.js";
import { link } from "../../components/values.js";
import { messageOf, postQuery, send } from "../../lib/api.js";
import { count, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { href, navigate } from "../../lib/router.js";
import { canOnCluster } from "../../lib/session.js";
import { useLayoutEffect, useState } from "../../vendor/preact-hooks.js";
import { filterTags } from "./reports.js";

/** @typedef {Record<string, string>} Filter */
/**
 * @typedef {object} Found
 * @property {Set<string>} ids
 * @property {Map<string, Api.NotErased>} unfinished
 * @property {Map<string, Api.NotErased>} uncertain
 * @property {Set<string>} values Those in the object store.
 * @property {string | null} incomplete
 * @property {boolean} done
 */

const IDS_PER_REQUEST = 250;
const LEFT_SHOWN = 10;
const ENDED = ["succeeded", "dead", "cancelled", "skipped"];
const SECTIONS = { job: "executions", schedule: "schedules", workflow: "workflows" };

/**
 * The button for the matches of a search, if they may have finished.
 * @param {Filter} search
 */
export function eraseMatchesButton({ state = "any", ...conditions }) {
  const filter = ENDED.includes(state) ? { ...conditions, state } : conditions;
  const possible = [...ENDED, "any", "finished"].includes(state) && Object.keys(filter).length > 0;
  const dialog = () => html`<${EraseDialog} title="Erase all matches?" filter=${filter} />`;
  return possible && canOnCluster("admin") && dialogButton("Erase…", "", dialog);
}

/** @param {Api.FoundExecution[]} executions */
export function eraseSelectedButton(executions) {
  const ids = executions.filter((one) => one.finished_at).map((one) => one.execution_id);
  const dialog = () =>
    html`<${EraseDialog} title="Erase the selected rows?" filter=${{ q: `id:${ids}` }} />`;
  return ids.length > 0 && canOnCluster("admin") && dialogButton("Erase…", "", dialog);
}

/** @param {Api.ExecutionView} execution */
export function eraseExecutionButton({ execution_id: id, job_id: job }) {
  const dialog = () =>
    html`<${EraseDialog} title="Erase this execution?" filter=${{ job, q: `id:${id}` }} leaves />`;
  return canOnCluster("admin") && dialogButton("Erase…", "", dialog);
}

/**
 * Reads the parts of the preview, until the dialog closes.
 * @param {Filter} filter
 */
function useMatches(filter) {
  const [status, setStatus] = useState(/** @type {{found?: Found, problem?: string}} */ ({}));
  useLayoutEffect(() => {
    let open = true;
    /** @type {Found} */
    const found = {
      ids: new Set(),
      unfinished: new Map(),
      uncertain: new Map(),
      values: new Set(),
      incomplete: null,
      done: false,
    };
    async function readAll() {
      /** @type {string | null} */
      let cursor = null;
      while (open && !found.done) {
        /** @type {Api.ErasePage} */
        const page = await postQuery("v1/erasures/preview", { filter, cursor });
        for (const id of page.ids) found.ids.add(id);
        for (const one of page.unfinished) found.unfinished.set(one.id, one);
        for (const one of page.uncertain) found.uncertain.set(one.id, one);
        for (const value of page.stored_values) found.values.add(value);
        found.incomplete ??= page.incomplete;
        cursor = page.cursor;
        found.done = cursor === null;
        if (open) setStatus({ found });
      }
    }
    readAll().catch((error) => open && setStatus({ problem: messageOf(error) }));
    return () => {
      open = false;
    };
  }, []);
  return status;
}

/** @param {Set<string>} ids */
function amount(ids) {
  const all = [...ids];
  const workflows = all.filter((id) => id.startsWith("wf-")).length;
  const schedules = all.filter((id) => !id.includes("-")).length;
  const parts = [
    plural(all.length - workflows - schedules, "execution"),
    workflows && plural(workflows, "workflow"),
    schedules && plural(schedules, "ended schedule"),
  ];
  return parts.filter(Boolean).join(", ");
}

/** @param {Found | undefined} found */
function previewText(found) {
  if (!found?.done)
    return html`<p class="muted">Searching… ${count(found?.ids.size ?? 0)} so far.</p>`;
  return html`<p><strong>${found.ids.size ? `${amount(found.ids)} will be erased.` : "Nothing can be erased."}</strong></p>
    ${found.incomplete && notice("warning", `The search was incomplete: ${found.incomplete}.`)}
    ${
      found.values.size > 0 &&
      notice(
        "warning",
        html`${plural(found.values.size, "value")} will stay in the object store until a worker's clean-up. To delete them at once, use <code>timeball job erase</code> instead.`,
      )
    }
    ${leftOver(found, found.unfinished, "The following keep their values, and those of related jobs. Erase again when they have ended. Erase a run that has only read an erased job by its id.")}
    ${leftOver(found, found.uncertain, "The following stay, and may have the values too. They follow an erased step, or the argument has another name or case, is inside another one, or is unreadable.")}`;
}

/**
 * @param {Found} found
 * @param {Map<string, Api.NotErased>} named
 * @param {string} heading
 */
function leftOver(found, named, heading) {
  const left = [...named.values()].filter((one) => !found.ids.has(one.id));
  const more = left.length - LEFT_SHOWN;
  return (
    left.length > 0 &&
    html`<p>${heading}</p>
      <ul class="exceptions">
        ${left.slice(0, LEFT_SHOWN).map((one) => html`<li>${link(SECTIONS[one.kind], one.id, `${one.kind} ${one.name || one.id}`)}, ${one.state}</li>`)}
        ${more > 0 && html`<li>and ${count(more)} more</li>`}
      </ul>`
  );
}

/** @param {{title: string, filter: Filter, leaves?: boolean}} props With `leaves`, its page will be gone. */
function EraseDialog({ title, filter, leaves }) {
  const { found, problem } = useMatches(filter);
  async function submit() {
    const ids = [...(found?.ids ?? [])];
    const erased = new Set(ids);
    for (let start = 0; start < ids.length; start += IDS_PER_REQUEST) {
      const body = { ids: ids.slice(start, start + IDS_PER_REQUEST) };
      /** @type {Api.RecordsErased} */
      const { kept } = await send("POST", "v1/erasures", body);
      for (const id of kept) erased.delete(id);
    }
    if (leaves) navigate(href("executions"));
    const kept = ids.length - erased.size;
    const report = `Erased ${amount(erased)}.`;
    return kept ? caveat(`${report} ${count(kept)} are in use again, and were kept.`) : report;
  }
  const ready = found?.done && found.ids.size > 0;
  return formDialog(
    { title, confirm: "Erase", danger: true, submit: ready ? submit : undefined },
    html`<p>This deletes finished jobs with all their values from every node. Their children, reactions, notifications and workflows go with them. It cannot be undone.</p>
      ${!filter.q?.startsWith("id:") && html`<p>${filterTags(filter)}</p>`}
      <div class="preview stack" aria-live="polite">
        ${problem ? notice("bad", problem) : previewText(found)}
      </div>`,
  );
}
