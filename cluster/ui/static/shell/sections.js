/** The sections of the UI, with their pages, keyboard shortcuts and who may open them. */

import { canOnCluster, canSomewhere } from "../lib/session.js";
import { AuditPage } from "../pages/audit.js";
import { BulkActionPage, BulkActionsPage } from "../pages/bulk/actions.js";
import { ClusterPage } from "../pages/cluster/cluster.js";
import { DeadLettersPage } from "../pages/dead-letters.js";
import { ExecutionPage, JobPage } from "../pages/executions/execution.js";
import { ExecutionsPage } from "../pages/executions/search.js";
import { LimitPage, LimitsPage } from "../pages/limits/limits.js";
import { NotificationsPage } from "../pages/notifications/rules.js";
import { OverviewPage } from "../pages/overview/overview.js";
import { QueuePage, QueuesPage } from "../pages/queues/queues.js";
import { SchedulesPage } from "../pages/schedules/list.js";
import { SchedulePage } from "../pages/schedules/schedule.js";
import { TenantsPage } from "../pages/tenants.js";
import { WorkersPage } from "../pages/workers.js";
import { WorkflowsPage } from "../pages/workflows/list.js";
import { WorkflowPage } from "../pages/workflows/workflow.js";

/**
 * @typedef {(route: import("../lib/router.js").Route) => import("../lib/html.js").View} Page
 * @typedef {object} Section
 * @property {string} path
 * @property {string} name
 * @property {Parameters<typeof import("../components/icons.js").icon>[0]} icon
 * @property {string} key Pressed after "g".
 * @property {Page} list
 * @property {Page} [detail]
 * @property {() => boolean} [allowed] Default: the key has the role `read`.
 */

/** @type {Section[]} */
export const SECTIONS = [
  { path: "", name: "Overview", icon: "overview", key: "o", list: OverviewPage },
  { path: "queues", name: "Queues", icon: "queues", key: "q", list: QueuesPage, detail: QueuePage },
  { path: "limits", name: "Limits", icon: "limits", key: "l", list: LimitsPage, detail: LimitPage },
  { path: "tenants", name: "Tenants", icon: "tenants", key: "t", list: TenantsPage },
  {
    path: "schedules",
    name: "Schedules",
    icon: "schedules",
    key: "s",
    list: SchedulesPage,
    detail: SchedulePage,
  },
  {
    path: "executions",
    name: "Executions",
    icon: "executions",
    key: "e",
    list: ExecutionsPage,
    detail: ExecutionPage,
  },
  {
    path: "workflows",
    name: "Workflows",
    icon: "workflows",
    key: "f",
    list: WorkflowsPage,
    detail: WorkflowPage,
  },
  { path: "dead", name: "Dead letters", icon: "dead", key: "d", list: DeadLettersPage },
  {
    path: "bulk",
    name: "Bulk actions",
    icon: "bulk",
    key: "b",
    list: BulkActionsPage,
    detail: BulkActionPage,
  },
  {
    path: "notifications",
    name: "Notifications",
    icon: "notifications",
    key: "n",
    list: NotificationsPage,
  },
  {
    path: "workers",
    name: "Workers",
    icon: "workers",
    key: "w",
    list: WorkersPage,
    allowed: () => canOnCluster("read"),
  },
  { path: "audit", name: "Audit log", icon: "audit", key: "a", list: AuditPage },
  {
    path: "cluster",
    name: "Cluster",
    icon: "cluster",
    key: "c",
    list: ClusterPage,
    allowed: () => true,
  },
];

/**
 * Returns the page of an address, if there is one.
 * @param {import("../lib/router.js").Route} route
 */
export function pageOf({ section, id }) {
  if (section === "jobs" && id) return JobPage;
  return SECTIONS.find(({ path }) => path === section)?.[id ? "detail" : "list"];
}

export function allowedSections() {
  return SECTIONS.filter((section) => section.allowed?.() ?? canSomewhere("read"));
}
