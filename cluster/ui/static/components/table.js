/** Tables, and links to the pages of a long list. */

import { html } from "../lib/html.js";
import { hrefWith, route } from "../lib/router.js";

/**
 * `kind` holds CSS classes: "number", "actions", "fill" (takes the spare width, and is cut off
 * beyond it), "optional" (hidden on a phone), "roomy" (shown only on a wide screen) and "below" (on
 * a line of its own on a phone).
 * @template Row
 * @typedef {{title: string, kind?: string, cell: (row: Row) => import("../lib/html.js").View}} Column
 */

/**
 * @template Row
 * @param {string} label
 * @param {Row[]} rows
 * @param {(row: Row) => string} keyOf
 * @param {(Column<Row> | false)[]} wanted
 */
export function table(label, rows, keyOf, wanted) {
  const columns = wanted.filter((column) => column !== false);
  const heading = (/** @type {Column<Row>} */ { title, kind }) =>
    html`<th scope="col" class=${kind}>
      <span class=${kind?.includes("actions") ? "visually-hidden" : null}>${title}</span>
    </th>`;
  const line = (/** @type {Row} */ row) =>
    html`<tr key=${keyOf(row)}>
      ${columns.map(({ title, kind, cell }) => html`<td class=${kind} data-title=${title}>${cell(row)}</td>`)}
    </tr>`;
  return html`<div class="table" tabindex="0" role="group" aria-label="${label} table">
    <table aria-label=${label}>
      <thead><tr>${columns.map(heading)}</tr></thead>
      <tbody>${rows.map(line)}</tbody>
    </table>
  </div>`;
}

/** @param {string | null | undefined} cursor Selects the next page. */
export function pager(cursor) {
  const later = route.value.query.cursor;
  if (!cursor && !later) return null;
  return html`<nav class="pager" aria-label="Pages">
    ${later && html`<a class="button" href=${hrefWith({ cursor: null })}>First page</a>`}
    ${cursor && html`<a class="button" href=${hrefWith({ cursor })}>Next page</a>`}
  </nav>`;
}
