/** Changes that the user makes: buttons, dialogs, and the messages that report the outcome. */

import { messageOf } from "../lib/api.js";
import { html } from "../lib/html.js";
import { refresh } from "../lib/polling.js";
import { route } from "../lib/router.js";
import { Store, useStore } from "../lib/store.js";
import { useLayoutEffect, useRef, useState } from "../vendor/preact-hooks.js";
import { formValues } from "./forms.js";
import { notice } from "./layout.js";

/** @import {View} from "../lib/html.js" */

const TOAST_MS = { good: 5_000, warning: 60_000, bad: 15_000 };

const toasts = new Store(/** @type {{text: string, tone: keyof typeof TOAST_MS}[]} */ ([]));
/** The open dialog is kept outside the page, so that a live update cannot remove it. */
const dialog = new Store(/** @type {View} */ (null));
route.subscribe(() => dialog.set(null));

/**
 * @param {string} text
 * @param {keyof typeof TOAST_MS} [tone]
 */
export function toast(text, tone = "good") {
  const added = { text, tone };
  toasts.set([...toasts.value.slice(-2), added]);
  setTimeout(() => toasts.set(toasts.value.filter((one) => one !== added)), TOAST_MS[tone]);
}

/** @param {{warnings?: string[]}} response */
export function showWarnings({ warnings }) {
  if (warnings?.length) toast(warnings.map((text) => `${text}.`).join(" "), "warning");
}

/** @param {View} content A `Dialog`, or null to close the open one. */
export function showDialog(content) {
  dialog.set(content);
}

export function Overlays() {
  const shown = useStore(toasts);
  return html`${useStore(dialog)}
    <div class="toasts" aria-live="polite">${shown.map(({ tone, text }) => notice(tone, text))}</div>`;
}

/**
 * A button that makes a change at once. `run` returns the message that reports it.
 * @param {{run: () => Promise<string>, label?: string, children: View}} props
 */
function ActionButton({ run, label, children }) {
  const [busy, setBusy] = useState(false);
  async function onClick() {
    if (busy) return;
    setBusy(true);
    await run().then(toast, (error) => toast(messageOf(error), "bad"));
    setBusy(false);
    refresh();
  }
  return html`<button type="button" aria-label=${label} aria-disabled=${busy} onClick=${onClick}>
    ${children}
  </button>`;
}

/**
 * @param {string} text
 * @param {string} subject Completes the text for screen readers, as in "Pause" "queue mail".
 * @param {() => Promise<string>} run
 */
export function actionButton(text, subject, run) {
  return html`<${ActionButton} label=${subject ? `${text} ${subject}` : null} run=${run}>${text}<//>`;
}

/**
 * A button that opens a dialog.
 * @param {string} text
 * @param {string} subject
 * @param {() => View | Promise<View>} content
 */
export function dialogButton(text, subject, content) {
  const label = subject ? `${text} ${subject}` : null;
  const open = () =>
    Promise.resolve(content()).then(showDialog, (error) => toast(messageOf(error), "bad"));
  return html`<button type="button" aria-label=${label} onClick=${open}>
    ${text}
  </button>`;
}

/**
 * @typedef {object} DialogOptions
 * @property {string} title
 * @property {string} [confirm] The text of the button that submits.
 * @property {boolean} [danger]
 * @property {boolean} [wide]
 * @property {(values: Record<string, string>) => Promise<string | undefined>} [submit] Returns the
 *   message that reports the change. If it throws, the dialog stays open and shows the error.
 */

/** @param {DialogOptions & {children: View}} props */
function Dialog({ title, confirm, danger, wide, submit, children }) {
  const element = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [{ busy, problem }, setStatus] = useState({ busy: false, problem: "" });
  useLayoutEffect(() => element.current?.showModal(), []);
  const close = () => element.current?.close();

  /** @param {SubmitEvent} event */
  async function onSubmit(event) {
    event.preventDefault();
    if (busy || !submit) return;
    setStatus({ busy: true, problem: "" });
    try {
      const message = await submit(formValues(event));
      if (message) toast(message);
      close();
    } catch (error) {
      if (!element.current?.open) toast(messageOf(error), "bad");
      setStatus({ busy: false, problem: messageOf(error) });
    }
    refresh();
  }

  const onClose = () => element.current && showDialog(null);
  return html`<dialog ref=${element} class=${wide ? "wide" : null} aria-label=${title} onClose=${onClose}>
    <form onSubmit=${onSubmit}>
      <h2>${title}</h2>
      ${children}
      <footer>
        ${problem && notice("bad", problem)}
        <button type="button" onClick=${close}>Close</button>
        ${submit && html`<button class=${danger ? "danger" : "primary"} aria-disabled=${busy}>${confirm}</button>`}
      </footer>
    </form>
  </dialog>`;
}

/**
 * @param {DialogOptions} options
 * @param {View} content
 */
export function formDialog(options, content) {
  return html`<${Dialog} key=${options.title} ...${options}>${content}<//>`;
}
