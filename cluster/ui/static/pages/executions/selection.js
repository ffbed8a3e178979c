/** Selects rows of a list of executions, for a bulk action on exactly those. */

import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { can } from "../../lib/session.js";
import { useState } from "../../vendor/preact-hooks.js";
import { eraseSelectedButton } from "../bulk/erase.js";
import { selectionControls } from "../bulk/start.js";

/** So that their ids fit into one query. */
const MAX_SELECTED = 50;

/**
 * A row stays selected if a live update moves it off the page.
 * @param {Api.FoundExecution[]} rows
 */
export function useSelection(rows) {
  const [chosen, setChosen] = useState(/** @type {Api.FoundExecution[]} */ ([]));
  const allowed = rows.filter((one) => can("operate", one.queue));
  if (!allowed.length) return {};
  /** @type {(list: Api.FoundExecution[], id: string) => Api.FoundExecution | undefined} */
  const find = (list, id) => list.find((one) => one.execution_id === id);

  /** @param {Api.FoundExecution} row */
  function checkbox(row) {
    const id = row.execution_id;
    const checked = Boolean(find(chosen, id));
    const disabled = !can("operate", row.queue) || (!checked && chosen.length >= MAX_SELECTED);
    const toggle = () =>
      setChosen(checked ? chosen.filter((one) => one.execution_id !== id) : [...chosen, row]);
    return html`<input type="checkbox" aria-label="Select ${id}" checked=${checked}
      disabled=${disabled} onChange=${toggle} />`;
  }

  const current = chosen.map((one) => find(rows, one.execution_id) ?? one);
  const first = allowed.slice(0, MAX_SELECTED);
  const bar = html`<div class="selection" role="group" aria-label="Selected rows">
    ${
      chosen.length
        ? html`<button type="button" onClick=${() => setChosen([])}>Clear selection</button>
          <strong>${plural(chosen.length, "row")} selected</strong>
          ${selectionControls(current)}${eraseSelectedButton(current)}`
        : html`<button type="button" onClick=${() => setChosen(first)}>
          Select ${first.length < allowed.length ? `the first ${first.length}` : "all rows"}
        </button>`
    }
  </div>`;
  return { checkbox, bar, isEmpty: !chosen.length };
}
