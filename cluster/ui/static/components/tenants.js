/** Shows the tenants of jobs. */

import { html } from "../lib/html.js";
import { href } from "../lib/router.js";

/** @param {string | null | undefined} tenant */
export function tenantLink(tenant) {
  return (
    tenant && html`<a href=${href("executions", "", { tenant })} title=${tenant}>${tenant}</a>`
  );
}

/**
 * A column for a table of jobs, unless none of them has a tenant.
 * @template Row
 * @param {Row[]} rows
 * @param {(row: Row) => string | null | undefined} tenantOf
 * @returns {import("./table.js").Column<Row> | false}
 */
export function tenantColumn(rows, tenantOf) {
  const cell = (/** @type {Row} */ row) => tenantLink(tenantOf(row));
  return rows.some(tenantOf) && { title: "Tenant", kind: "optional short", cell };
}
