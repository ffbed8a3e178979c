/** The tenants with the most waiting jobs, and their pauses. */

import { actionButton, caveat } from "../components/actions.js";
import { field, filterForm } from "../components/forms.js";
import { empty, loaded, notice, PageHeader } from "../components/layout.js";
import { table } from "../components/table.js";
import { tenantLink } from "../components/tenants.js";
import { badge, tally } from "../components/values.js";
import { get, messageOf, path, send } from "../lib/api.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { canOnCluster } from "../lib/session.js";

/** @param {import("../lib/router.js").Route} route */
export function TenantsPage({ query: { tenant } }) {
  /** @type {import("../lib/polling.js").Polled<Api.TenantList>} */
  const polled = usePoll(() => get("v1/tenants", { limit: 50, tenant }), [tenant], 5_000);
  const none = empty("No tenant has waiting or running jobs", "Find one to pause it all the same.");
  /** @param {Api.TenantList} list */
  function rows({ tenants }) {
    if (tenants.length) return tenantTable(tenants);
    if (!tenant) return none;
    return tenantTable([{ tenant, waiting: 0, due: 0, running: 0, paused_at: null }]);
  }
  return html`
    <${PageHeader} title="Tenants" />
    ${filterForm(field("Find a tenant", "tenant", tenant))}
    ${polled.data?.warnings?.map((text) => notice("warning", `${messageOf(text)}.`))}
    <div class="card">${loaded(polled, rows)}</div>`;
}

/** @param {Api.TenantView[]} tenants */
function tenantTable(tenants) {
  return table("Tenants", tenants, (one) => one.tenant, [
    { title: "Tenant", kind: "fill", cell: (one) => tenantLink(one.tenant) },
    { title: "State", cell: (one) => badge(stateOf(one)) },
    { title: "Waiting", kind: "number", cell: (one) => tally(one.waiting) },
    { title: "Due", kind: "number", cell: (one) => tally(one.due) },
    { title: "Running", kind: "number", cell: (one) => tally(one.running) },
    canOnCluster("operate") && { title: "Actions", kind: "actions", cell: pauseButton },
  ]);
}

/** @param {Api.TenantView} view */
function stateOf({ paused_at, waiting, running }) {
  if (paused_at) return "paused";
  return waiting || running ? "active" : "no jobs";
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
