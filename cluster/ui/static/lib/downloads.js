/** Saves records as a file: JSON Lines for programs, and CSV for spreadsheets. */

import { numberText, toJson } from "./json.js";

// These are the patterns of `client/cli/export.py`, which explains them.
const BEFORE_FORMULA = /(?:^|(?<=[;\t\r\n]))(?=[\0 "]*[=+\-@'\uff1d\uff0b\uff0d\uff20])/g;
const MONTH = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]{0,6}";
const DIGITS = "[0-9 .,:/%)e+$€£-]*";
const NUMBER = `(?:${MONTH}[ ./-]*|[$€£¥(. ]*)[0-9]${DIGITS}(?:(?:${MONTH}|[ap]m)${DIGITS})?`;
const VALUE = new RegExp(`^(?:[\\t\\r\\n].*| *(?:true|false) *|${NUMBER})$`, "is");
const ID = /^(?:[1-9][0-9]{0,14}|[1-9][0-9]*-[0-9]{12,})$/;

/**
 * @param {string[]} parts
 * @param {string} name
 * @param {string} type
 */
function download(parts, name, type) {
  const url = URL.createObjectURL(new Blob(parts, { type }));
  Object.assign(document.createElement("a"), { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}

/**
 * @param {unknown[]} records
 * @param {string} name
 */
export function downloadLines(records, name) {
  const lines = records.map((one) => `${toJson(one)}\n`);
  download(lines, `${name}.jsonl`, "application/x-ndjson");
}

/**
 * An apostrophe in front marks a cell as text. A number gets one if a spreadsheet would round it.
 * @param {unknown} value
 */
function cell(value) {
  if (value == null || value === "") return '""';
  if (value instanceof Date) return `"${value.toISOString().slice(0, -1).replace("T", " ")}"`;
  if (typeof value === "boolean") return `"${value}"`;
  const digits = typeof value === "number" ? String(value) : numberText(value);
  if (digits && Math.abs(Number(digits)) < 1e15) return `"${digits}"`;
  const text = typeof value === "string" ? value : toJson(value);
  const start = VALUE.test(text) && !ID.test(text) ? "'" : "";
  return `"${start}${text.replace(BEFORE_FORMULA, "'").replaceAll('"', '""')}"`;
}

/**
 * @param {Record<string, unknown>[]} records Each key is a column. A `Date` is written in UTC.
 * @param {string} name
 */
export function downloadCsv(records, name) {
  const columns = [...new Set(records.flatMap(Object.keys))];
  const rows = [columns, ...records.map((one) => columns.map((column) => one[column]))];
  const lines = rows.map((row) => `${row.map(cell).join(",")}\r\n`);
  // Without the byte order mark, Excel does not read it as UTF-8.
  download(["\uFEFF", ...lines], `${name}.csv`, "text/csv");
}
