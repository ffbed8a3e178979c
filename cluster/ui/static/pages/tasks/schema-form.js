/**
 * The one form for a task's arguments: a field for each that it declares, and JSON for any others.
 *
 * The name of a field says how to read it: `text:NAME` as it is, and `json:NAME` as JSON. The hidden
 * `kept:NAME` has the value that stays while the field is empty.
 */

import { InputError } from "../../components/form-problems.js";
import { choice, field, jsonField, textField } from "../../components/forms.js";
import { get } from "../../lib/api.js";
import { html } from "../../lib/html.js";
import { parseVerbatim, toJson } from "../../lib/json.js";
import { MASK } from "./arguments.js";

/** @type {Record<string, string>} */
const PATTERNS = {
  integer: "-?(0|[1-9]\\d*)",
  number: "-?(0|[1-9]\\d*)(\\.\\d+)?([eE][+\\-]?\\d+)?",
};

/** @typedef {Record<string, any>} Schema */
/** @typedef {{name: string, schema: Schema, type: string, required: boolean}} Argument */

/**
 * Returns the declarations of the tasks that can be called by their names.
 * @param {string} [task]
 * @returns {Promise<Api.TaskView[]>}
 */
export async function declarationsOf(task) {
  /** @type {Api.TaskList} */
  const { tasks } = await get("v1/tasks", { task, limit: 1_000 });
  return tasks.filter((one) => !one.definition.refusal);
}

/**
 * A task also runs in queues that it is not declared in, if its callers choose them.
 * @param {Api.TaskView[]} declarations Those of one task.
 * @param {string} queue
 * @returns {Api.TaskView | undefined}
 */
export function declarationFor(declarations, queue) {
  return declarations.find((one) => one.queue === queue) ?? declarations[0];
}

/**
 * Follows a reference, and takes `X` for `X | None`: an empty field omits the argument.
 * @param {Schema} root
 * @param {Schema} schema
 * @returns {Schema}
 */
function resolved(root, schema) {
  const members = schema.anyOf?.filter((/** @type {Schema} */ one) => one.type !== "null");
  const inner = members?.length === 1 && schema.default === null ? members[0] : schema;
  return { ...root.$defs?.[inner.$ref?.split("/").pop()], ...inner, default: schema.default };
}

/**
 * @param {Api.TaskDefinition} definition
 * @returns {Argument[]}
 */
function argumentsOf(definition) {
  const root = /** @type {Schema} */ (definition.schema ?? {});
  return Object.entries(root.properties ?? {}).map(([name, given]) => {
    const schema = resolved(root, given);
    const required = Boolean(root.required?.includes(name));
    return { name, schema, type: schema.enum ? "enum" : [schema.type].flat()[0], required };
  });
}

/**
 * A stored value that the usual field could not hold is edited as JSON.
 * @param {Argument} argument
 * @param {unknown} value Undefined for an empty field.
 * @param {{sensitive: boolean, ifEmpty: string}} options
 */
function argumentField({ name, schema, type, required }, value, { sensitive, ifEmpty }) {
  const json = value === undefined ? "" : toJson(value, 2);
  const hint = [ifEmpty, schema.format, schema.description].filter(Boolean).join(" ");
  const options = { api: `args.${name}`, required, hint };
  /** @type {unknown[] | undefined} */
  const members = type === "boolean" ? [true, false] : schema.enum;
  const choices = Object.fromEntries(members?.map((one) => [toJson(one), String(one)]) ?? []);
  if (members && (!json || json in choices)) {
    const all = { "": ifEmpty || "Choose…", ...choices };
    return choice(name, `json:${name}`, json, all, { ...options, hint: schema.description });
  }
  const text = value ?? "";
  // A text area would turn a carriage return into a line feed.
  if (type === "string" && typeof text === "string" && !text.includes("\r"))
    return textField(name, `text:${name}`, text, {
      ...options,
      exact: true,
      class: sensitive ? "secret" : null,
    });
  const pattern = PATTERNS[type];
  if (pattern && (!json || new RegExp(`^(${pattern})$`).test(json))) {
    const title = `Enter ${type === "integer" ? "a whole" : "a"} number.`;
    const input = { pattern, title, type: sensitive ? "password" : "text" };
    return field(name, `json:${name}`, json, { ...options, ...input });
  }
  const fields = schema.properties && `with ${Object.keys(schema.properties).join(", ")}`;
  const form = ["JSON", type, fields].filter(Boolean).join(" ");
  const area = { api: options.api, rows: 2, object: false, optional: !required };
  return jsonField(name, `json:${name}`, json, { ...area, hint: `${form}. ${hint}` });
}

/**
 * @param {Argument} argument
 * @param {unknown} stored
 * @param {boolean} sensitive
 */
function declaredArgument(argument, stored, sensitive) {
  const { name, schema, required } = argument;
  if (stored === null || stored === "" || stored === MASK) {
    const ifEmpty = `Empty: it stays ${stored === MASK ? "as it is" : toJson(stored)}.`;
    const options = { sensitive: sensitive || stored === MASK, ifEmpty };
    return html`<input type="hidden" name="kept:${name}" value=${toJson(stored)} />
      ${argumentField({ ...argument, required: false }, undefined, options)}`;
  }
  const fallback =
    schema.default === undefined ? "Optional." : `Default: ${toJson(schema.default)}.`;
  return argumentField(argument, stored, { sensitive, ifEmpty: required ? "" : fallback });
}

/**
 * @param {Api.TaskDefinition | undefined} definition
 * @param {object} [options]
 * @param {Record<string, unknown>} [options.stored] The values to begin with, masked and verbatim.
 * @param {string} [options.hint] For arguments that are entered as JSON.
 * @param {string} [options.supplied] An argument that the cluster adds.
 */
export function argumentFields(definition, { stored = {}, hint, supplied } = {}) {
  const all = definition ? argumentsOf(definition) : [];
  const declared = all.filter(({ name }) => name !== supplied);
  const others = Object.entries(stored).filter(([name]) => !all.some((one) => one.name === name));
  const text = toJson(Object.fromEntries(others), 2);
  const json = jsonField(definition ? "Further arguments" : "Arguments", "args", text, {
    object: true,
    rows: Math.min(Math.max(text.split("\n").length, 3), 10),
    hint: hint ?? 'JSON, such as {"order": 1042}.',
  });
  const isOpen = definition?.schema?.additionalProperties !== false || others.length > 0;
  const hidden = definition?.sensitive ?? [];
  return html`<div class="stack" data-label="Arguments" data-api="args remove">
    ${declared.map((one) => {
      const value = Object.hasOwn(stored, one.name) ? stored[one.name] : undefined;
      return declaredArgument(one, value, hidden.includes(one.name));
    })}
    ${isOpen ? json : !declared.length && html`<p class="muted">It takes no arguments.</p>`}
  </div>`;
}

/**
 * Returns the arguments that were entered in `argumentFields`, with their numbers verbatim.
 * @param {Record<string, string>} values
 * @returns {Record<string, unknown>}
 */
export function enteredArguments(values) {
  const further = parseVerbatim(values.args ?? "{}");
  const entered = Object.entries(values).flatMap(([id, text]) => {
    const [, kind, name] = /^(kept|text|json):(.*)$/s.exec(id) ?? [];
    if (!kind || !text) return [];
    if (Object.hasOwn(further, name))
      throw new InputError("args", `${name} has a field of its own`);
    return [[name, kind === "text" ? text : parseVerbatim(text)]];
  });
  return { ...Object.fromEntries(entered), ...further };
}
