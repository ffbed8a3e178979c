/**
 * Says why a form was not stored, in its own labels and units, and asks about doubtful input.
 *
 * An element with `data-label` stands for its `name`, and for the request's fields in `data-api`.
 */

import { messageOf } from "../lib/api.js";
import { count, duration } from "../lib/format.js";
import { html } from "../lib/html.js";
import { advice } from "./advice.js";
import { notice } from "./layout.js";

/** What is wrong with one field. It has the shape of the node's errors. */
export class InputError extends Error {
  /**
   * @param {string} field The name of a control.
   * @param {string} detail
   */
  constructor(field, detail) {
    super(detail);
    this.problem = { errors: [{ field, detail }] };
  }
}

class Doubt extends Error {
  /**
   * @param {string} text
   * @param {string[]} accepted The doubts that the user has already answered.
   */
  constructor(text, accepted) {
    super(text);
    this.all = JSON.stringify([...accepted, text]);
  }
}

/**
 * Stops a submit for input that is probably a mistake, until the user ticks "Do it anyway".
 * @param {Record<string, string>} values
 * @param {string} text It names the input, so that other input is doubted again.
 */
export function doubt(values, text) {
  const accepted = JSON.parse(values.accepted_doubts ?? "[]");
  if (!accepted.includes(text)) throw new Doubt(text, accepted);
}

/**
 * Rewrites the milliseconds in a text of the node.
 * @param {string} text
 */
export function inUnits(text) {
  return text.replace(/\b(\d{4,}) ms\b/g, (_, ms) => duration(Number(ms)));
}

/** @param {Api.FieldError} error */
function detailOf({ field, detail }) {
  const amount = (/** @type {string} */ text) =>
    (field.endsWith("_ms") ? duration : count)(Number(text));
  const bound = (/** @type {string} */ sign) => (sign === ">" ? "at least" : "at most");
  return inUnits(detail)
    .replace(/^Expected `int` ([<>])= (\d+)/i, (_, sign, n) => `enter ${bound(sign)} ${amount(n)}`)
    .replace(/^expected (\d+) to (\d+)$/, (_, low, top) => `enter ${amount(low)} to ${amount(top)}`)
    .replace(/^Expected `int[^`]*`, got `float`/i, "enter a whole number")
    .replace(/^Expected `\w+` of length >= 1$/i, "it cannot be empty")
    .replace(/^Expected `str` of length <= (\d+)/i, "enter at most $1 characters")
    .replace(/^Expected `array` of length <= (\d+)/i, "enter at most $1 items");
}

/**
 * Finds the shown element that stands for the longest part of a field's path.
 * @param {HTMLFormElement | null | undefined} form
 * @param {string} field Such as `schedule.exclude[0].dates[2]`.
 */
function locate(form, field) {
  const labelled = /** @type {HTMLElement[]} */ ([
    ...(form?.querySelectorAll("[data-label]") ?? []),
  ]);
  const shown = labelled.filter((one) => !one.closest("[hidden]"));
  const steps = field.replace(/^job\./, "").split("."); // a rule or a message has its job inside
  for (let length = steps.length; length > 0; length--) {
    const head = steps
      .slice(0, length)
      .join(".")
      .replaceAll(/\[\d+\]/g, "");
    const element = shown.findLast(
      (one) => one.getAttribute("name") === head || one.dataset.api?.split(" ").includes(head),
    );
    if (element) return { element, rest: steps.slice(length).join(".") };
  }
  return undefined;
}

/**
 * @param {unknown} error
 * @returns {Api.FieldError[]}
 */
function fieldErrors(error) {
  return /** @type {Partial<InputError>} */ (error)?.problem?.errors ?? [];
}

/**
 * A field without a control keeps its name, because the user has typed that in JSON.
 * @param {unknown} error
 * @param {HTMLFormElement | null | undefined} form
 */
export function problemText(error, form) {
  const texts = fieldErrors(error).map((one) => {
    const found = locate(form, one.field);
    const place = found ? [found.element.dataset.label, found.rest] : [one.field];
    return `${place.filter(Boolean).join(", at ")}: ${detailOf(one).replace(/\.$/, "")}.`;
  });
  return texts.join(" ") || inUnits(messageOf(error));
}

/**
 * Returns the notice for a problem of a form's input, and moves the focus to that input. Returns
 * nothing for any other error.
 * @param {unknown} error
 * @param {HTMLFormElement | null} form
 */
export function inputProblem(error, form) {
  if (error instanceof Doubt) {
    return notice(
      "warning",
      html`${error.message}<label class="checkbox" key=${error.all}>
        <input type="checkbox" name="accepted_doubts" value=${error.all} />Do it anyway
      </label>`,
    );
  }
  const [first] = fieldErrors(error);
  if (!first) return undefined;
  const element = locate(form, first.field)?.element;
  element?.closest("details")?.setAttribute("open", "");
  element?.focus();
  return notice("bad", advice(problemText(error, form)));
}
