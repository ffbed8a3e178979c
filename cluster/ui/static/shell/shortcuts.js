/** Keyboard shortcuts, and the dialog that lists them. */

import { formDialog, showDialog } from "../components/actions.js";
import { html } from "../lib/html.js";
import { href, navigate } from "../lib/router.js";
import { allowedSections } from "./sections.js";

let previousKey = "";

export function shortcutsDialog() {
  const rows = allowedSections().map(
    ({ key, name }) => html`<dt><kbd>g</kbd> <kbd>${key}</kbd></dt><dd>${name}</dd>`,
  );
  return formDialog(
    { title: "Keyboard shortcuts" },
    html`<dl class="shortcuts">
      ${rows}
      <dt><kbd>/</kbd></dt><dd>Search executions</dd>
      <dt><kbd>?</kbd></dt><dd>This list</dd>
    </dl>`,
  );
}

/** @param {KeyboardEvent} event */
export function onShortcut(event) {
  const typing = /** @type {Element} */ (event.target).closest("input, select, textarea, dialog");
  if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
  const section = previousKey === "g" && allowedSections().find(({ key }) => key === event.key);
  previousKey = event.key;
  if (section) navigate(href(section.path));
  else if (event.key === "?") showDialog(shortcutsDialog());
  else if (event.key === "/")
    /** @type {HTMLInputElement | null} */ (document.querySelector(".search-box input"))?.focus();
  else return;
  event.preventDefault();
}
