/** Labelled form fields. They keep their own values, so a live update never disturbs typing. */

import { TIME_UNITS } from "../lib/format.js";
import { html } from "../lib/html.js";
import { isObject } from "../lib/json.js";
import { href, navigate, route } from "../lib/router.js";
import { useState } from "../vendor/preact-hooks.js";

/**
 * Returns the values of the form that an event occurred in.
 * @param {Event} event
 * @returns {Record<string, string>}
 */
export function formValues(event) {
  const form = /** @type {HTMLElement} */ (event.target).closest("form") ?? undefined;
  return Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value)]));
}

/**
 * @param {string} label
 * @param {string} name
 * @param {string | number | null | undefined} value
 * @param {Record<string, unknown> & {hint?: string}} [options] A hint, and input attributes.
 */
export function field(label, name, value, { hint, ...attributes } = {}) {
  const hintId = hint && `hint-${name}`;
  return html`<div class="field">
    <label>
      <span>${label}</span>
      <input name=${name} defaultValue=${value ?? ""} aria-describedby=${hintId}
        autocomplete="off" autocapitalize="off" spellcheck=${false} ...${attributes} />
    </label>
    ${hint && html`<small id=${hintId}>${hint}</small>`}
  </div>`;
}

/** @typedef {{hint: string, rows: number, object: boolean, optional?: boolean}} JsonOptions */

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
function JsonField({ label, name, text, hint, rows, object, optional }) {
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
 */
export function choice(label, name, value, choices) {
  return html`<div class="field">
    <label>
      <span>${label}</span>
      <select name=${name} aria-label=${label}>${options(choices, value)}</select>
    </label>
  </div>`;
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
 * @param {number} [emptyUnitMs] The unit to offer if there is no value.
 */
export function durationField(label, name, ms, emptyUnitMs = 1_000) {
  const size = (ms && TIME_UNITS.find(([, each]) => ms % each === 0)?.[1]) || emptyUnitMs;
  const units = Object.fromEntries(TIME_UNITS.map(([unit, each]) => [each, unit]));
  return html`<div class="with-unit">
    ${field(label, name, ms ? ms / size : "", { type: "number", min: 0, step: "any" })}
    <select name="${name}_unit" aria-label="${label} unit">${options(units, String(size))}</select>
  </div>`;
}

/**
 * Returns milliseconds, or null if the field is empty.
 * @param {Record<string, string>} values
 * @param {string} name
 */
export function durationValue(values, name) {
  return values[name] ? Math.round(Number(values[name]) * Number(values[`${name}_unit`])) : null;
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
