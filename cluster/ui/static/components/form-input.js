/**
 * Carries a user's input from one form into another, which starts from what someone else has stored.
 *
 * A control whose text has parts names their format in `data-format`. Those merge one by one.
 */

import { dayRanges, singleDays } from "../lib/days.js";
import { splitList } from "../lib/format.js";
import { parseVerbatim, toJson } from "../lib/json.js";
import { merge } from "../lib/merge.js";

/** @import {Path} from "../lib/merge.js" */

/**
 * @typedef {object} Field
 * @property {string} label
 * @property {string[]} texts One for each control. An amount and its unit are one field.
 * @property {string} [format] A key of `FORMATS`.
 * @property {boolean} isShown
 */
/** @typedef {Map<string, Field>} Input A form's fields by their names. */
/** @typedef {{label: string, path: Path}} Clash */

/** @type {Record<string, {parse: (text: string) => unknown, write: (value: any) => string}>} */
const FORMATS = {
  json: {
    parse: (text) => (text ? parseVerbatim(text) : undefined),
    write: (value) => toJson(value, 2) ?? "",
  },
  commas: { parse: splitList, write: (items) => items.join(", ") },
  lines: { parse: (text) => splitList(text, "\n"), write: (items) => items.join("\n") },
  days: {
    parse: (text) => singleDays(splitList(text, /[\s,]/)),
    write: (days) => dayRanges(days).join("\n"),
  },
};

/** @param {HTMLFormElement} form */
function controlsOf(form) {
  const all = /** @type {HTMLInputElement[]} */ ([...form.elements]);
  const own = all.filter((one) => one.name && one.type !== "hidden" && !one.closest("footer"));
  return Map.groupBy(
    own,
    (one) => one.closest(".with-unit")?.querySelector("input")?.name ?? one.name,
  );
}

/** @param {HTMLInputElement} control */
function textOf({ type, checked, value }) {
  return type === "checkbox" ? String(checked) : value;
}

/**
 * @param {HTMLFormElement} form
 * @returns {Input}
 */
export function inputOf(form) {
  const fields = [...controlsOf(form)].map(([name, controls]) => {
    const [first] = controls;
    const field = {
      label: first.dataset.label ?? first.closest("label")?.textContent ?? name,
      texts: controls.map(textOf),
      format: first.dataset.format,
      isShown: !first.closest("[hidden]"),
    };
    return /** @type {const} */ ([name, field]);
  });
  return new Map(fields);
}

/**
 * @param {Field | undefined} base Undefined for a field that one of the user's choices brought up.
 * @param {Field} mine
 * @param {Field} theirs
 * @returns {{texts: string[], clashes: Path[]}}
 */
function mergeField(base, mine, theirs) {
  const whole = merge(toJson(base?.texts), toJson(mine.texts), toJson(theirs.texts));
  const texts = JSON.parse(String(whole.value));
  if (!whole.clashes.length || !mine.format || mine.format !== theirs.format)
    return { texts, clashes: whole.clashes };
  const { parse, write } = FORMATS[mine.format];
  try {
    const [was, own, other] = [base, mine, theirs].map((one) => parse(one?.texts[0] ?? ""));
    const { value, clashes } = merge(was, own, other);
    return { texts: [write(value)], clashes };
  } catch {
    return { texts, clashes: whole.clashes }; // the user has typed on since the submit
  }
}

/**
 * @param {HTMLInputElement[]} controls
 * @param {string[]} texts
 */
async function enter(controls, texts) {
  for (const [at, control] of controls.entries()) {
    if (textOf(control) === texts[at]) continue;
    if (control.type === "checkbox") control.checked = texts[at] === "true";
    else control.value = texts[at];
    control.dispatchEvent(new Event("input", { bubbles: true }));
    control.dispatchEvent(new Event("change", { bubbles: true }));
    await new Promise((resolve) => setTimeout(resolve)); // a choice may bring up further fields
  }
}

/**
 * Repeats in a new form what the user has changed in an earlier one. Returns the parts that both
 * have changed, and the labels of the changed fields that the new form lacks.
 * @param {HTMLFormElement} form
 * @param {Input} base What the earlier form began with.
 * @param {Input} mine What it had in the end.
 */
export async function carryOver(form, base, mine) {
  const theirs = inputOf(form);
  /** @type {Clash[]} */
  const clashes = [];
  /** @type {string[]} */
  const dropped = [];
  for (const [name, field] of mine) {
    const other = theirs.get(name);
    const merged = other ? mergeField(base.get(name), field, other) : { ...field, clashes: [] };
    await enter(controlsOf(form).get(name) ?? [], merged.texts);
    clashes.push(...merged.clashes.map((path) => ({ label: field.label, path })));
    const isChanged = toJson(field.texts) !== toJson(base.get(name)?.texts);
    if (isChanged && field.isShown && !inputOf(form).get(name)?.isShown) dropped.push(field.label);
  }
  return { clashes, dropped };
}
