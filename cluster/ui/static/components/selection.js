/** Selects rows of a table, for an action on exactly those. */

import { plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useState } from "../vendor/preact-hooks.js";

/** So that their ids fit into one query. */
const MAX_SELECTED = 50;

/**
 * A row stays selected if a live update moves it off the page.
 * @template Row
 * @param {Row[]} rows
 * @param {{idOf: (row: Row) => string, labelOf?: (row: Row) => string,
 *   allows: (row: Row) => boolean, controls: (rows: Row[]) => unknown}} options
 */
export function useSelectedRows(rows, { idOf, labelOf = idOf, allows, controls }) {
  const [chosen, setChosen] = useState(/** @type {Row[]} */ ([]));
  const allowed = rows.filter(allows);
  if (!allowed.length) return {};
  /** @type {(list: Row[], row: Row) => Row | undefined} */
  const find = (list, row) => list.find((one) => idOf(one) === idOf(row));

  /** @param {Row} row */
  function checkbox(row) {
    const checked = Boolean(find(chosen, row));
    const disabled = !allows(row) || (!checked && chosen.length >= MAX_SELECTED);
    const toggle = () =>
      setChosen(checked ? chosen.filter((one) => idOf(one) !== idOf(row)) : [...chosen, row]);
    return html`<input type="checkbox" aria-label="Select ${labelOf(row)}" checked=${checked}
      disabled=${disabled} onChange=${toggle} />`;
  }

  const current = chosen.map((one) => find(rows, one) ?? one);
  const first = allowed.slice(0, MAX_SELECTED);
  const bar = html`<div class="selection" role="group" aria-label="Selected rows">
    ${
      chosen.length
        ? html`<button type="button" onClick=${() => setChosen([])}>Clear selection</button>
          <strong>${plural(chosen.length, "row")} selected</strong>
          ${controls(current)}`
        : html`<button type="button" onClick=${() => setChosen(first)}>
          Select ${first.length < allowed.length ? `the first ${first.length}` : "all rows"}
        </button>`
    }
  </div>`;
  return { checkbox, bar, isEmpty: !chosen.length };
}
