/** Puts the action and the detail of an audit entry into words. An export has them as they are. */

import { duration } from "./format.js";

/** A field of a detail: its name, and optionally `=` and JSON, which has spaces only in strings. */
const FIELD = /([^\s=]+)(?:=((?:"(?:\\.|[^"\\])*"?|[^\s"])*))?/g;

/**
 * Turns "pauseExecution" into "Pause execution".
 * @param {string} action
 */
export function actionInWords(action) {
  const spaced = action.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`);
  return spaced.charAt(0).toUpperCase() + spaced.slice(1);
}

/**
 * Turns `reason="disks" for_ms=60000` into "reason: disks · for: 1 min".
 * The log has only the names of some fields, because their values may be secret.
 * @param {Api.AuditEntry} entry
 */
export function detailInWords({ action, detail }) {
  if (!detail.includes("=")) return detail.replaceAll("_", " ");
  return [...detail.matchAll(FIELD)]
    .filter(([, name, json]) => !(action.startsWith("declare") && isBoilerplate(name, json)))
    .map(([, name, json]) => {
      const label = name.replace(/_ms$/, "").replace(/[._]/g, " ");
      if (json === undefined) return label;
      const value = valueInWords(name, json);
      return value && `${label}: ${value}`;
    })
    .filter(Boolean)
    .join(" · ");
}

/**
 * Whether every worker sends a field with its declarations, so that it says nothing of this one.
 * @param {string} name
 * @param {string | undefined} json
 */
function isBoilerplate(name, json) {
  return json === undefined || json === "false" || ["module", "queue", "queues"].includes(name);
}

/**
 * @param {string} name
 * @param {string} json
 */
function valueInWords(name, json) {
  let value;
  try {
    value = JSON.parse(json);
  } catch {
    return json; // the log has cut it short
  }
  if (value === null) return "none";
  if (typeof value === "boolean") return value ? "yes" : "no";
  if (typeof value === "number" && name.endsWith("_ms")) return duration(value);
  return Array.isArray(value) ? value.join(", ") : String(value);
}
