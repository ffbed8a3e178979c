/** The box that searches executions. The node parses its text. */

import { html } from "../lib/html.js";
import { href, navigate } from "../lib/router.js";
import { canSomewhere } from "../lib/session.js";
import { Combobox, namesWith } from "./completion.js";
import { formValues } from "./forms.js";
import { icon } from "./icons.js";

/** @type {import("./completion.js").Suggest} */
async function suggestTerms(text, caret) {
  const head = text.slice(0, caret);
  const found = /(?<=^|\s)(?:(task|queue):(\S*)|([^\s=:"]+))$/.exec(head);
  const inQuotes = head.replaceAll(/\\./g, "").split('"').length % 2 === 0;
  if (!found || inQuotes) return [];
  const [, field, value, word] = found;
  const { tasks, queues } = await namesWith(value ?? word, field ? 8 : 4);
  const after = text.slice(caret).replace(/^\S*\s*/, "");
  /** @type {(kind: string, names: string[]) => import("./completion.js").Suggestion[]} */
  const terms = (kind, names) =>
    names
      .filter((name) => name && (field ?? kind) === kind)
      .map((name) => {
        const before = `${head.slice(0, found.index)}${kind}:${quoted(name)} `;
        return { name, kind, before, after };
      });
  return [...terms("task", tasks), ...terms("queue", queues)];
}

/** @param {string} name */
function quoted(name) {
  return /[\s",]/.test(name) ? `"${name.replaceAll(/["\\]/g, "\\$&")}"` : name;
}

/**
 * The field `q`, for a form.
 * @param {string | undefined} text
 * @param {boolean} large
 */
export function searchField(text, large) {
  return html`<div class="search-box ${large ? "large" : ""}">
    ${icon("search")}
    <${Combobox} label="Search executions" name="q" defaultValue=${text ?? ""} suggest=${suggestTerms}
      placeholder="Find a job: order=1042, id, task, error…" enterkeyhint="search" aria-keyshortcuts="/" />
  </div>`;
}

/** @param {SubmitEvent} event */
function search(event) {
  event.preventDefault();
  navigate(href("executions", "", { q: formValues(event).q.trim() || null }));
}

/** @param {{large?: boolean}} props */
export function SearchForm({ large = false }) {
  if (!canSomewhere("read")) return null;
  return html`<form class="search" role="search" aria-label="All executions" onSubmit=${search}>
    ${searchField("", large)}${large && html`<button class="primary">Search</button>`}
  </form>`;
}
