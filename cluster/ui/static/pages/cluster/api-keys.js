/** Lists, creates and revokes API keys. */

import { caveat, dialogButton, formDialog, showDialog } from "../../components/actions.js";
import { checkbox, field } from "../../components/forms.js";
import { Card, empty, loaded, notice } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { ago, badge, codeBlock, tags } from "../../components/values.js";
import { get, path, send } from "../../lib/api.js";
import { splitList } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePoll } from "../../lib/polling.js";
import { route } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { DAY } from "../../lib/time.js";

/** @type {Record<Api.ApiKeyRole, string>} */
const ROLES = {
  read: "read: look at everything",
  submit: "submit: create, change and cancel jobs",
  work: "work: claim executions and report on them",
  operate: "operate: read, pause, retry, cancel and run bulk actions",
  backup: "backup: download backups, which contain all data",
  admin: "admin: everything",
};

export function ApiKeys() {
  const { cursor } = route.value.query;
  /** @type {import("../../lib/polling.js").Polled<Api.ApiKeyList>} */
  const polled = usePoll(() => get("v1/apikeys", { limit: 100, cursor }), [cursor], 10_000);
  return html`<${Card} title="API keys" aside=${dialogButton("Create key", "", createDialog)}>
    ${loaded(polled, (list) => [keyTable(list.api_keys), pager(list.cursor)])}
  <//>`;
}

/** @param {Api.ApiKeyView[]} keys */
function keyTable(keys) {
  if (!keys.length)
    return empty(
      "No API keys",
      "Keys are required once the configuration file has an [auth] table.",
    );
  const revoke = (/** @type {Api.ApiKeyView} */ key) =>
    key.state === "active" &&
    !key.static &&
    dialogButton("Revoke", `key ${key.name}`, () => revokeDialog(key.name));
  return table("API keys", keys, (key) => `${key.name} ${key.static}`, [
    { title: "Name", cell: (key) => html`<strong>${key.name}</strong>` },
    { title: "State", cell: (key) => badge(key.state) },
    { title: "Roles", cell: (key) => tags(key.roles) },
    { title: "Queues", kind: "fill optional", cell: (key) => tags(key.queues) ?? "All" },
    keys.some((key) => key.limits?.length) && {
      title: "Limits",
      kind: "optional",
      cell: (key) => (key.queues.length ? tags(key.limits) : "All"),
    },
    {
      title: "Created",
      kind: "optional",
      cell: (key) => (key.static ? "Configuration file" : ago(key.created_at)),
    },
    { title: "Expires", kind: "optional", cell: (key) => ago(key.expires_at) },
    { title: "Actions", kind: "actions", cell: revoke },
  ]);
}

function createDialog() {
  /** @param {Record<string, string>} values */
  async function submit(values) {
    const roles = Object.keys(ROLES).filter((role) => role in values);
    if (!roles.length) throw new Error("Choose at least one role.");
    /** @type {Api.ApiKeyCreated} */
    const { name, key } = await send("POST", "v1/apikeys", {
      name: values.name,
      roles,
      queues: splitList(values.queues),
      ...(values.limits && { limits: splitList(values.limits) }),
      expires_after_ms: values.days ? Number(values.days) * DAY : null,
    });
    if (!key) {
      const lost = `Key ${name} was created, but the response with its secret was lost.`;
      return caveat(`${lost} Revoke it, and create it again.`);
    }
    const warning = notice(
      "warning",
      "Copy the key now. It is not stored, and cannot be shown again.",
    );
    showDialog(formDialog({ title: `API key ${name}` }, [codeBlock("API key", key), warning]));
    return undefined;
  }
  return formDialog(
    { title: "Create an API key", confirm: "Create", submit },
    html`${field("Name", "name", "", { required: true })}
      <fieldset>
        <legend>Roles</legend>
        ${Object.entries(ROLES).map(([role, text]) => checkbox(text, role, role === "read"))}
      </fieldset>
      ${field("Queues", "queues", "", { placeholder: "All", hint: "Names or prefixes, such as: mail, billing-*" })}
      ${field("Named limits", "limits", "", { hint: "Those that a key for some queues may use, such as: tenant, acme-*" })}
      ${field("Expires after (days)", "days", "", { type: "number", min: 1, placeholder: "Never", api: "expires_after_ms" })}`,
  );
}

/** @param {string} name */
function revokeDialog(name) {
  async function submit() {
    await send("POST", path`v1/apikeys/${name}/revoke`);
    return `Revoked key ${name}.`;
  }
  const own = name === session.value.identity?.key_name ? " You are signed in with this key." : "";
  return formDialog(
    { title: `Revoke key ${name}?`, confirm: "Revoke", danger: true, submit },
    html`<p>Everything that uses it loses access at once. This cannot be undone.${own}</p>`,
  );
}
