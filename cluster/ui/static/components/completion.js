/** Text fields that complete the names of tasks and queues, as ARIA comboboxes. */

import { get } from "../lib/api.js";
import { plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useEffect, useId, useRef, useState } from "../vendor/preact-hooks.js";
import { taskName } from "./values.js";

/**
 * Choosing a suggestion puts `before` and `after` around the caret, in place of the field's text.
 * @typedef {{name: string, kind?: string, before: string, after?: string}} Suggestion
 * @typedef {(text: string, caret: number) => Promise<Suggestion[]>} Suggest
 */

const TYPING_PAUSE_MS = 120;
const MAX_NAME = 200;
const CLOSED = { options: /** @type {Suggestion[]} */ ([]), active: -1 };

/**
 * Returns the names that contain a text.
 * @param {string} text
 * @param {number} limit
 * @returns {Promise<Api.Names>}
 */
export function namesWith(text, limit) {
  return get("v1/history/names", { text: text.slice(0, MAX_NAME), limit });
}

/** @param {{label: string, suggest: Suggest, onText?: (text: string) => void}} props The rest are input attributes. */
export function Combobox({ label, suggest, onText, ...attributes }) {
  const id = useId();
  const input = useRef(/** @type {HTMLInputElement | null} */ (null));
  const timer = useRef(0);
  const [{ options, active }, setList] = useState(CLOSED);
  useEffect(() => close, []);
  useEffect(() => {
    document.getElementById(`${id}-${active}`)?.scrollIntoView({ block: "nearest" });
  }, [active]);

  function close() {
    clearTimeout(timer.current);
    timer.current = 0;
    setList(CLOSED);
  }

  function open() {
    const { value, selectionStart } = /** @type {HTMLInputElement} */ (input.current);
    clearTimeout(timer.current);
    setList({ options, active: -1 });
    const own = setTimeout(async () => {
      // The field works without suggestions, so a failure only closes the list.
      const found = await suggest(value, selectionStart ?? value.length).catch(() => []);
      if (timer.current === own) setList({ options: found, active: -1 });
    }, TYPING_PAUSE_MS);
    timer.current = own;
  }

  /** @param {Suggestion} suggestion */
  function choose({ before, after = "" }) {
    const element = /** @type {HTMLInputElement} */ (input.current);
    element.value = before + after;
    element.setSelectionRange(before.length, before.length);
    onText?.(element.value);
    close();
  }

  /** @param {KeyboardEvent} event */
  function onKeyDown(event) {
    if (event.isComposing) return;
    const { key } = event;
    const last = options.length - 1;
    if (key === "ArrowDown" && last < 0) open();
    else if (key === "ArrowDown") setList({ options, active: active < last ? active + 1 : 0 });
    else if (key === "ArrowUp" && last >= 0)
      setList({ options, active: active > 0 ? active - 1 : last });
    else if (key === "Enter" && active >= 0) choose(options[active]);
    else if (key === "Escape" && last >= 0) close();
    else {
      if (key === "Enter") close();
      return;
    }
    event.preventDefault();
  }

  function onInput() {
    onText?.(input.current?.value ?? "");
    open();
  }

  const keepFocus = (/** @type {Event} */ event) => event.preventDefault();
  const shown = options.length > 0;
  return html`<div class="combobox">
    <input ref=${input} role="combobox" aria-label=${label} aria-autocomplete="list" aria-expanded=${shown}
      aria-controls=${id} aria-activedescendant=${active >= 0 ? `${id}-${active}` : null}
      autocomplete="off" autocapitalize="off" spellcheck=${false}
      onInput=${onInput} onKeyDown=${onKeyDown} onBlur=${close} ...${attributes} />
    <ul id=${id} role="listbox" aria-label="Suggestions" hidden=${!shown} onMouseDown=${keepFocus}>
      ${options.map(
        (
          one,
          place,
        ) => html`<li id="${id}-${place}" role="option" aria-selected=${place === active} onClick=${() => choose(one)}>
          ${taskName(one.name)}${one.kind && html` <small>${one.kind}</small>`}
        </li>`,
      )}
    </ul>
    <span class="visually-hidden" aria-live="polite">${shown && plural(options.length, "suggestion")}</span>
  </div>`;
}

/**
 * A labelled field for the name of one task or queue.
 * @param {string} label
 * @param {string} name
 * @param {string | undefined} value
 * @param {"tasks" | "queues"} kind
 * @param {Record<string, unknown>} [attributes]
 */
export function nameField(label, name, value, kind, attributes = {}) {
  /** @type {Suggest} */
  const suggest = async (text) =>
    (await namesWith(text.trim(), 8))[kind]
      .filter((one) => one && one !== text)
      .map((one) => ({ name: one, before: one }));
  return html`<div class="field">
    <label for="name-${name}"><span>${label}</span></label>
    <${Combobox} id="name-${name}" name=${name} data-label=${label} defaultValue=${value ?? ""} suggest=${suggest} ...${attributes} />
  </div>`;
}
