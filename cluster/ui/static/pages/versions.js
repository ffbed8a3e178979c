/** The versions of apps: what each still holds, draining it, and moving its runs to another. */

import { actionButton, caveat, dialogButton, formDialog } from "../components/actions.js";
import { doubt } from "../components/form-problems.js";
import { field } from "../components/forms.js";
import { Card } from "../components/layout.js";
import { table } from "../components/table.js";
import { badge, tags } from "../components/values.js";
import { get, path, send, sendUnrepeatable } from "../lib/api.js";
import { count } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePoll } from "../lib/polling.js";
import { href } from "../lib/router.js";
import { can, canOnCluster } from "../lib/session.js";

/** Shows nothing unless an app has a version. */
export function Versions() {
  /** @type {import("../lib/polling.js").Polled<Api.VersionList>} */
  const { data } = usePoll(() => get("v1/versions"), []);
  if (!data?.versions.length) return null;
  return html`<${Card} title="Versions">
    ${table("Versions", data.versions, (version) => version.name, [
      { title: "Version", cell: (version) => version.name },
      {
        title: "State",
        cell: (version) => [state(version), version.in_charge && badge("in charge")],
      },
      { title: "Runs", kind: "number roomy", cell: (version) => count(version.runs) },
      { title: "Such as", kind: "optional", cell: example },
      { title: "Workers", kind: "fill below", cell: (version) => tags(version.workers) ?? "None" },
      can("admin") && { title: "Actions", kind: "actions", cell: controls },
    ])}
  <//>`;
}

/** @param {Api.VersionView} version */
function state({ draining, runs, stuck }) {
  const waiting = Object.values(stuck).reduce((sum, each) => sum + each, 0);
  const drained = runs ? "draining" : "drained";
  return [
    badge(draining ? drained : "active"),
    waiting > 0 && badge(`${waiting} without a worker`, "neutral"),
  ];
}

/** @param {Api.VersionView} version */
function example({ examples: [id] }) {
  return id && html`<a href=${href("executions", id)}>${id}</a>`;
}

/** @param {Api.VersionView} version */
function controls({ name, draining, runs, unpinned = 0 }) {
  const subject = `version ${name}`;
  async function toggle() {
    /** @type {Api.VersionState} */
    const { changes = [] } = await send(
      "POST",
      path`v1/versions/${name}/${draining ? "resume" : "drain"}`,
    );
    const declared = changes.length ? [`Changed declarations: ${count(changes.length)}.`] : [];
    return [
      `Version ${name} gets ${draining ? "any job" : "only the jobs that need it"}.`,
      ...declared,
    ].join(" ");
  }
  return [
    canOnCluster("admin") && actionButton(draining ? "Resume" : "Drain", subject, toggle),
    runs > unpinned &&
      dialogButton("Move runs", subject, () => moveDialog(name, { version: name })),
  ];
}

/**
 * Asks before runs are pinned to a version that no worker has.
 * @param {Record<string, string>} values
 * @param {string} name
 */
export async function checkVersion(values, name) {
  /** @type {Api.VersionList} */
  const { versions } = await get("v1/versions");
  const served = versions.filter((one) => one.workers.length).map((one) => one.name);
  if (served.includes(name)) return;
  const ofApp = served.filter((one) => one.startsWith(`${name.split("@")[0]}@`));
  const others = ofApp.length ? ` Workers have ${ofApp.join(", ")}.` : "";
  doubt(
    values,
    `No worker has the version ${name}, so its runs will wait until one does.${others}`,
  );
}

/**
 * @param {string} from
 * @param {{version: string} | {execution_id: string}} runs
 */
export function moveDialog(from, runs) {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const { to } = values;
    await checkVersion(values, to);
    /** @type {Api.RunsMoved} */
    const { moved } = await sendUnrepeatable("POST", "v1/versions/move", { ...runs, to });
    return moved ? `Moved ${count(moved)} to ${to}.` : caveat("No run was moved.");
  }
  const what = "version" in runs ? "all runs" : "this run and its children";
  return formDialog(
    { title: `Move ${what} from ${from}?`, confirm: "Move", danger: true, submit },
    html`<p>They continue with the other version's code, which must be able to replay their checkpoints.</p>
      ${field("To version", "to", `${from.split("@")[0]}@`, { required: true })}`,
  );
}
