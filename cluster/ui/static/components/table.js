/** Tables, and links to the pages of a long list. */

import { html } from "../lib/html.js";
import { hrefWith, route } from "../lib/router.js";
import { useEffect, useLayoutEffect, useRef } from "../vendor/preact-hooks.js";

/** The styles that a table tries in turn. The last gives each row as many lines as it needs. */
const FITS = ["", "tight", "stacked"];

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
  return html`<${Fitted} label=${label}>
    <table aria-label=${label}>
      <thead><tr>${columns.map(heading)}</tr></thead>
      <tbody>${rows.map(line)}</tbody>
    </table>
  <//>`;
}

/**
 * Keeps every column of a table in view. Whether they fit depends on the cells, not only on the
 * window, so it is measured.
 * @param {{label: string, children: import("../lib/html.js").View}} props
 */
function Fitted({ label, children }) {
  const frame = useRef(/** @type {HTMLDivElement | null} */ (null));
  function fit() {
    const element = frame.current;
    if (!element) return;
    for (const style of FITS) {
      element.dataset.fit = style;
      if (element.scrollWidth <= element.clientWidth) return;
    }
  }
  useLayoutEffect(fit);
  useEffect(() => {
    // A change of size inside the observer's own callback would be reported as an error.
    const sizes = new ResizeObserver(() => requestAnimationFrame(fit));
    if (frame.current) sizes.observe(frame.current);
    return () => sizes.disconnect();
  }, []);
  return html`<div class="table" ref=${frame} tabindex="0" role="group" aria-label="${label} table">${children}</div>`;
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
