/**
 * Labelled form fields. They keep their own values, so a live update never disturbs typing.
 *
 * A form stores what was typed, or says why not. So a function that reads a field throws rather
 * than fall back to a default. The option `api` lists the fields of the request that a control
 * fills, if they are not its name: the node's errors then get its label. The option `format` says
 * how a text divides into parts, so that two people's edits of it merge (see `form-input.js`).
 */

import { TIME_UNITS } from "../lib/format.js";
import { html } from "../lib/html.js";
import { isObject } from "../lib/json.js";
import { href, navigate, route } from "../lib/router.js";
import { fromInput, toInput, zoneName } from "../lib/time.js";
import { useState } from "../vendor/preact-hooks.js";
import { doubt, InputError } from "./form-problems.js";

/** @typedef {Record<string, unknown> & {hint?: string, api?: string, exact?: boolean, format?: string}} Options And attributes. */

/** @param {Event} event */
function formOf(event) {
  return /** @type {HTMLFormElement} */ (/** @type {HTMLElement} */ (event.target).closest("form"));
}

/**
 * Returns the values of the form that an event occurred in. Spaces that were typed or pasted around
 * a line are dropped, except in a field that is `exact`.
 * @param {Event} event
 * @returns {Record<string, string>}
 */
export function formValues(event) {
  const form = formOf(event);
  const values = Object.fromEntries([...new FormData(form)].map(([name, one]) => [name, `${one}`]));
  for (const { type, name, value, defaultValue, dataset } of form.querySelectorAll("input")) {
    if (type === "text" && value !== defaultValue && !dataset.exact) values[name] = value.trim();
  }
  return values;
}

/**
 * Like `formValues`, for a change. A key may end with a space, but one is rarely meant to.
 * @param {Event} event
 */
export function submittedValues(event) {
  const values = formValues(event);
  const exact = /** @type {NodeListOf<HTMLInputElement>} */ (
    formOf(event).querySelectorAll("[data-exact]")
  );
  for (const { value, defaultValue, dataset } of exact) {
    if (value !== defaultValue && value !== value.trim())
      doubt(values, `${dataset.label} begins or ends with a space or a line break, which counts.`);
  }
  return values;
}

/**
 * A browser would turn the line breaks into spaces.
 * @param {ClipboardEvent} event
 */
function refuseLines(event) {
  if (!/[\r\n]/.test(event.clipboardData?.getData("text").trim() ?? "")) return;
  event.preventDefault();
  const input = /** @type {HTMLInputElement} */ (event.target);
  input.setCustomValidity("The pasted text has several lines, but this field takes one.");
  input.reportValidity();
  for (const type of ["input", "blur"])
    input.addEventListener(type, () => input.setCustomValidity(""), { once: true });
}

/**
 * @param {string} tag
 * @param {string} label
 * @param {string} name
 * @param {Options} options
 */
function labelled(tag, label, name, { hint, api, exact, format, ...attributes }) {
  const hintId = hint && `hint-${name}`;
  return html`<div class="field">
    <label>
      <span>${label}</span>
      <${tag} name=${name} data-label=${label} data-api=${api} data-exact=${exact}
        data-format=${format} aria-describedby=${hintId || null}
        autocomplete="off" autocapitalize="off" spellcheck=${false} ...${attributes} />
    </label>
    ${hint && html`<small id=${hintId}>${hint}</small>`}
  </div>`;
}

/**
 * @param {string} label
 * @param {string} name
 * @param {string | number | null | undefined} value
 * @param {Options} [options] `exact` is for a key or a name that may be any text.
 */
export function field(label, name, value, options = {}) {
  const own = { defaultValue: value ?? "", onPaste: refuseLines };
  return labelled("input", label, name, { ...own, ...options });
}

/**
 * A field for any text, with its line breaks and spaces. It grows with them.
 * @param {string} label
 * @param {string} name
 * @param {string} text
 * @param {Options} options
 */
export function textField(label, name, text, options) {
  const own = { defaultValue: text, rows: 1, "aria-label": label };
  return labelled("textarea", label, name, { ...own, ...options });
}

/** @typedef {{hint: string, rows: number, object: boolean, optional?: boolean, api?: string}} JsonOptions */

/**
 * @param {string} text
 * @param {boolean} object
 */
function jsonProblem(text, object) {
  try {
    const value = JSON.parse(text);
    return object && !isObject(value) ? 'Enter a JSON object, such as {"name": "value"}.' : "";
  } catch (error) {
    return `This is not valid JSON: ${/** @type {Error} */ (error).message}`;
  }
}

/** @param {JsonOptions & {label: string, name: string, text: string}} props */
function JsonField({ label, name, text, hint, rows, object, optional, api }) {
  const [problem, setProblem] = useState("");
  const areaOf = (/** @type {Event} */ event) => /** @type {HTMLTextAreaElement} */ (event.target);
  /** @param {Event} event */
  function onInput(event) {
    const area = areaOf(event);
    area.setCustomValidity(optional && !area.value ? "" : jsonProblem(area.value, object));
    if (problem) setProblem(area.validationMessage);
  }
  /** @param {Event} event */
  function onInvalid(event) {
    const area = areaOf(event);
    event.preventDefault();
    setProblem(area.validationMessage);
    area.closest("details")?.setAttribute("open", "");
    area.focus();
  }
  return html`<div class="field">
    <label>
      <span>${label}</span>
      <textarea name=${name} class="mono" rows=${rows} defaultValue=${text} aria-label=${label}
        data-label=${label} data-api=${api} data-format="json"
        aria-invalid=${Boolean(problem)} aria-describedby="hint-${name}" autocapitalize="off"
        spellcheck=${false} required=${!optional} onInput=${onInput} onInvalid=${onInvalid}></textarea>
    </label>
    <small id="hint-${name}" class=${problem ? "problem bad" : null} aria-live="polite">${problem || hint}</small>
  </div>`;
}

/**
 * A text area that keeps its form from being submitted until it holds valid JSON.
 * @param {string} label
 * @param {string} name
 * @param {string} text
 * @param {JsonOptions} options
 */
export function jsonField(label, name, text, options) {
  return html`<${JsonField} label=${label} name=${name} text=${text} ...${options} />`;
}

/**
 * @param {Record<string, string>} choices The text of each value.
 * @param {string | undefined} value
 */
function options(choices, value) {
  // `selected` would undo the user's choice at the next render.
  const preselect = (/** @type {HTMLOptionElement | null} */ option) => {
    if (option && !option.defaultSelected) option.defaultSelected = true;
  };
  return Object.entries(choices).map(
    ([each, text]) =>
      html`<option value=${each} ref=${each === value ? preselect : null}>${text}</option>`,
  );
}

/**
 * @param {string} label
 * @param {string} name
 * @param {string | undefined} value
 * @param {Record<string, string>} choices
 * @param {Options} [more]
 */
export function choice(label, name, value, choices, more = {}) {
  const children = options(choices, value);
  return labelled("select", label, name, { "aria-label": label, children, ...more });
}

/**
 * @param {string} label
 * @param {string} name
 * @param {boolean} [checked]
 */
export function checkbox(label, name, checked = false) {
  return html`<label class="checkbox">
    <input type="checkbox" name=${name} defaultChecked=${checked} />${label}
  </label>`;
}

/**
 * An amount and a unit. `durationValue` reads it.
 * @param {string} label
 * @param {string} name
 * @param {number | null | undefined} ms
 * @param {Options & {emptyUnitMs?: number}} [more] With the unit to offer if there is no value.
 */
export function durationField(label, name, ms, { emptyUnitMs = 1_000, ...more } = {}) {
  const size = (ms && TIME_UNITS.find(([, each]) => ms % each === 0)?.[1]) || emptyUnitMs;
  const units = Object.fromEntries(TIME_UNITS.map(([unit, each]) => [each, unit]));
  const attributes = { type: "number", min: 0, step: "any", api: `${name}_ms`, ...more };
  return html`<div class="with-unit">
    ${field(label, name, ms == null ? "" : ms / size, attributes)}
    <select name="${name}_unit" aria-label="${label} unit">${options(units, String(size))}</select>
  </div>`;
}

/**
 * Returns milliseconds.
 * @param {Record<string, string>} values
 * @param {string} name
 */
export function durationValue(values, name) {
  if (!values[name]) throw new InputError(name, "enter an amount");
  const ms = Number(values[name]) * Number(values[`${name}_unit`]);
  if (ms > 0 && ms < 1) throw new InputError(name, "enter at least 1 ms");
  return Math.round(ms);
}

/**
 * A date and a time of day in the chosen zone. `timeValue` reads it.
 * @param {string} label
 * @param {string} name
 * @param {string | number | null | undefined} at
 * @param {Options} [more]
 */
export function timeField(label, name, at, more = {}) {
  const exact = at ? new Date(at).toISOString() : "";
  return html`<input type="hidden" name="${name}_shown" value=${exact} />
    ${field(label, name, toInput(exact), { type: "datetime-local", step: 1, ...more })}`;
}

/**
 * Returns an ISO 8601 timestamp, or undefined if the field is empty.
 * @param {Record<string, string>} values
 * @param {string} name
 */
export function timeValue(values, name) {
  if (!values[name]) return undefined;
  const typed = `${values[name]}:00`.slice(0, 19); // a browser leaves out zero seconds
  // The field shows neither milliseconds, nor which of two equal local times is meant.
  const shown = values[`${name}_shown`];
  if (toInput(shown) === typed) return shown;
  if (Number.isNaN(Date.parse(typed))) throw new InputError(name, "enter a year of four digits");
  const at = fromInput(typed);
  if (toInput(at) !== typed)
    throw new InputError(name, `the clocks of ${zoneName()} skip this time`);
  return at;
}

/**
 * The fields of a rate limit. `rateUpdate` reads them.
 * @param {Api.RateLimit | null | undefined} rate
 */
export function rateFields(rate) {
  const amount = { type: "number", min: 1, placeholder: "No limit" };
  return html`<div class="pair">
      ${field("Rate limit", "executions", rate?.executions, { ...amount, api: "rate_limit rate_limit.executions" })}
      ${durationField("Per", "per", rate?.per_ms ?? 1_000, { api: "rate_limit.per_ms" })}
    </div>
    ${field("Burst", "burst", rate?.burst, {
      ...amount,
      api: "rate_limit.burst",
      placeholder: "None: no period exceeds the limit",
      hint: "Makes the rate an average, with up to this many at once after an idle period.",
    })}`;
}

/**
 * Returns the field `rate_limit` of an update, unless it is as before.
 * @param {Record<string, string>} values
 * @param {Api.RateLimit | null | undefined} before
 * @returns {{rate_limit?: Api.RateLimit | null}}
 */
export function rateUpdate(values, before) {
  const burst = values.burst ? Number(values.burst) : null;
  if (!values.executions) {
    if (burst && burst !== before?.burst) throw new InputError("burst", "it needs a rate limit");
    return before ? { rate_limit: null } : {};
  }
  const executions = Number(values.executions);
  const per_ms = durationValue(values, "per");
  const isSame =
    executions === before?.executions &&
    per_ms === before.per_ms &&
    burst === (before.burst ?? null);
  return isSame ? {} : { rate_limit: { executions, per_ms, burst } };
}

/**
 * A form whose non-empty values become the page's parameters.
 * @param {import("../lib/html.js").View} fields
 * @param {(values: Record<string, string>) => Record<string, string>} [convert]
 */
export function filterForm(fields, convert = (values) => values) {
  const { section, id, query } = route.value;
  /** @param {Event} event */
  function apply(event) {
    event.preventDefault();
    const values = Object.entries(convert(formValues(event))).filter(([, value]) => value);
    navigate(href(section, id, Object.fromEntries(values)));
  }
  // The fields keep their own values, so they must be reset when a link changes the address.
  const address = href(section, id, query);
  /** @param {HTMLFormElement | null} form */
  function resetIfMoved(form) {
    if (!form || form.dataset.address === address) return;
    form.dataset.address = address;
    for (const option of form.querySelectorAll("option")) {
      const name = option.closest("select")?.name ?? "";
      option.defaultSelected = option.value === (query[name] ?? "");
    }
    form.reset();
  }
  const onChange = (/** @type {Event} */ event) =>
    event.target instanceof HTMLSelectElement && apply(event);
  return html`<form class="filters" role="search" ref=${resetIfMoved} onSubmit=${apply} onChange=${onChange}>
    ${fields}
    <div class="controls">
      <button class="primary">Search</button>
      ${Object.keys(query).length > 0 && html`<a class="button" href=${href(section, id)}>Clear</a>`}
    </div>
  </form>`;
}
