/** The fields for a declared task's arguments, made from their JSON Schema. */

import { choice, field, jsonField } from "../../components/forms.js";
import { parseVerbatim, toJson } from "../../lib/json.js";

const NUMBER = "-?(0|[1-9]\\d*)(\\.\\d+)?([eE][+\\-]?\\d+)?";

/** @typedef {Record<string, any>} Schema */
/** @typedef {{name: string, schema: Schema, type: string, required: boolean}} Argument */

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
 * @param {Argument} argument
 * @param {boolean} sensitive
 */
function argumentField({ name, schema, type, required }, sensitive) {
  const id = `arg:${name}`;
  const fallback =
    schema.default === undefined ? "Optional." : `Default: ${toJson(schema.default)}.`;
  const hint = [required ? "" : fallback, schema.format, schema.description].filter(Boolean);
  if (type === "enum" || type === "boolean") {
    /** @type {unknown[]} */
    const values = schema.enum ?? [true, false];
    const choices = Object.fromEntries(values.map((one) => [toJson(one), String(one)]));
    return choice(name, id, "", { "": required ? "Choose…" : fallback, ...choices });
  }
  if (type === "string" || type === "integer" || type === "number") {
    const pattern = { string: undefined, integer: "-?(0|[1-9]\\d*)", number: NUMBER }[type];
    const title = pattern && `Enter ${type === "integer" ? "a whole" : "a"} number.`;
    const input = { required, pattern, title, type: sensitive ? "password" : "text" };
    return field(name, id, "", { ...input, hint: hint.join(" ") });
  }
  const fields = schema.properties && `with ${Object.keys(schema.properties).join(", ")}`;
  const form = `JSON${[type, fields].map((text) => (text ? ` ${text}` : "")).join("")}.`;
  const options = { rows: 2, object: false, optional: !required };
  return jsonField(name, id, "", { ...options, hint: [form, ...hint].join(" ") });
}

/** @param {Api.TaskDefinition} definition */
export function argumentFields(definition) {
  const hidden = definition.sensitive ?? [];
  const fields = argumentsOf(definition).map((one) =>
    argumentField(one, hidden.includes(one.name)),
  );
  if (definition.schema?.additionalProperties === false) return fields;
  const hint = 'JSON, such as {"order": 1042}.';
  return [...fields, jsonField("Further arguments", "args", "{}", { object: true, rows: 2, hint })];
}

/**
 * Returns the arguments that were entered in `argumentFields`.
 * @param {Api.TaskDefinition} definition
 * @param {Record<string, string>} values
 */
export function enteredArguments(definition, values) {
  const entered = argumentsOf(definition).flatMap(({ name, type }) => {
    const text = values[`arg:${name}`];
    return text ? [[name, type === "string" ? text : parseVerbatim(text)]] : [];
  });
  return { ...parseVerbatim(values.args ?? "{}"), ...Object.fromEntries(entered) };
}
