/** The tenants with the most waiting jobs, and their pauses. */

import { actionButton, caveat } from "../components/actions.js";
import { field, filterForm } from "../components/forms.js";
import { empty, loaded, PageHeader } from "../components/layout.js";
import { table } from "../components/table.js";
import { badge, tally } from "../components/values.js";
import { get, path, send } from "../lib/api.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { href } from "../lib/router.js";
import { canOnCluster } from "../lib/session.js";

/** @param {import("../lib/router.js").Route} route */
export function TenantsPage({ query: { tenant } }) {
  /** @type {import("../lib/polling.js").Polled<Api.TenantList>} */
  const polled = usePoll(() => get("v1/tenants", { limit: 50, tenant }), [tenant], 5_000);
  const none = empty("No tenant has waiting or running jobs", "Find one to pause it all the same.");
  /** @param {Api.TenantList} list */
  function rows({ tenants }) {
    if (tenants.length) return tenantTable(tenants);
    return tenant ? tenantTable([{ tenant, waiting: 0, running: 0, paused_at: null }]) : none;
  }
  return html`
    <${PageHeader} title="Tenants" />
    ${filterForm(field("Find a tenant", "tenant", tenant))}
    <div class="card">${loaded(polled, rows)}</div>`;
}

/** @param {Api.TenantView[]} tenants */
function tenantTable(tenants) {
  return table("Tenants", tenants, (one) => one.tenant, [
    {
      title: "Tenant",
      kind: "fill",
      cell: ({ tenant }) => html`<a href=${href("executions", "", { tenant })}>${tenant}</a>`,
    },
    { title: "State", cell: (one) => badge(one.paused_at ? "paused" : "active") },
    { title: "Waiting", kind: "number", cell: (one) => tally(one.waiting) },
    { title: "Running", kind: "number", cell: (one) => tally(one.running) },
    canOnCluster("operate") && { title: "Actions", kind: "actions", cell: pauseButton },
  ]);
}

/** @param {Api.TenantView} view */
function pauseButton({ tenant, paused_at }) {
  const verb = paused_at ? "Resume" : "Pause";
  return actionButton(verb, `tenant ${tenant}`, async () => {
    /** @type {Api.TenantChanged} */
    const { status } = await send("POST", path`v1/tenants/${tenant}/${verb.toLowerCase()}`);
    if (status === "changed") return `${verb}d tenant ${tenant}.`;
    return caveat(`Tenant ${tenant} was ${paused_at ? "not" : "already"} paused.`);
  });
}
