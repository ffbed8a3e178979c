/**
 * Changes that the user makes: buttons, dialogs, and the messages that report the outcome.
 *
 * Every action goes through `perform`. So a second click does nothing, the node's warnings are
 * shown, a lost response is explained, and nothing outlives the session that began it.
 */

import {
  ApiError,
  endedSessions,
  forgetUnanswered,
  hasUnanswered,
  messageOf,
  warned,
} from "../lib/api.js";
import { html } from "../lib/html.js";
import { refresh } from "../lib/polling.js";
import { route } from "../lib/router.js";
import { Store, useStore } from "../lib/store.js";
import { cloneElement } from "../vendor/preact.js";
import { useLayoutEffect, useRef, useState } from "../vendor/preact-hooks.js";
import { advice } from "./advice.js";
import { conflictNotice } from "./conflicts.js";
import { carryOver, inputOf } from "./form-input.js";
import { inputProblem } from "./form-problems.js";
import { submittedValues } from "./forms.js";
import { notice } from "./layout.js";

/** @import {View} from "../lib/html.js" */
/** @import {Facts} from "./conflicts.js" */
/** @import {Input} from "./form-input.js" */

/** @typedef {keyof typeof TOAST_MS} Tone */
/**
 * What the node has done, by its response. A plain text is a success; also see `caveat`.
 * @typedef {string | {text: string, tone: Tone} | undefined} Report
 */

const TOAST_MS = { good: 5_000, warning: 60_000, bad: 15_000 };
/** Two clicks within this time are one, also if the node has responded in between. */
const DOUBLE_CLICK_MS = 600;

const toasts = new Store(/** @type {{text: string, tone: Tone}[]} */ ([]));
/** The open dialog is kept outside the page, so that a live update cannot remove it. */
const dialog = new Store(/** @type {View} */ (null));
/** The subjects of the running actions. A button's own state would be lost as Pause turns into Resume. */
const busySubjects = new Store(/** @type {string[]} */ ([]));
/**
 * Where an action was just clicked. If its row goes, the next row's button moves to that place.
 * @type {Set<DOMRect>}
 */
const clickedPlaces = new Set();

route.subscribe(() => {
  dialog.set(null);
  clickedPlaces.clear();
});
dialog.subscribe(forgetUnanswered);
endedSessions.subscribe(() => {
  dialog.set(null);
  toasts.set([]);
});

/**
 * @param {string} text
 * @param {Tone} [tone]
 */
export function toast(text, tone = "good") {
  const added = { text, tone };
  toasts.set([...toasts.value.slice(-2), added]);
  setTimeout(() => toasts.set(toasts.value.filter((one) => one !== added)), TOAST_MS[tone]);
}

/**
 * The report of an action that has done nothing, or less than the user asked for.
 * @param {string} text
 * @returns {Report}
 */
export function caveat(text) {
  return { text, tone: "warning" };
}

/**
 * Runs an action, and shows its report with the node's warnings.
 * @param {() => Promise<Report>} action
 * @param {(error: unknown) => unknown} onError
 */
async function perform(action, onError) {
  const session = endedSessions.value;
  const warnings = new Set();
  const unsubscribe = warned.subscribe((texts) => {
    for (const text of texts) warnings.add(messageOf(text).replace(/\.?$/, "."));
  });
  /** @type {Report} */
  let report;
  try {
    report = await action();
  } catch (error) {
    if (session === endedSessions.value) await onError(error);
  }
  unsubscribe();
  if (session !== endedSessions.value) return;
  const { text, tone } = typeof report === "object" ? report : { text: report, tone: null };
  if (warnings.size) toast([text ?? [], ...warnings].flat().join(" "), "warning");
  else if (text) toast(text, tone ?? "good");
  refresh();
}

/** @param {unknown} error */
function isConflict(error) {
  return error instanceof ApiError && error.status === 412;
}

/**
 * @param {unknown} error
 * @param {boolean} [isFormOpen]
 */
function failureText(error, isFormOpen) {
  if (isConflict(error)) return "This has changed since the page showed it, so nothing was done.";
  if (!(error instanceof ApiError && error.uncertain)) return messageOf(error);
  const nextStep =
    isFormOpen && hasUnanswered()
      ? "It is safe to submit this form again."
      : "Check before you try again.";
  return `${messageOf(error)}. The change may have been applied. ${nextStep}`;
}

/** @param {unknown} error */
function toastFailure(error) {
  toast(failureText(error), "bad");
  forgetUnanswered();
}

/**
 * A dialog has opened or closed under the pointer, so a second click may hit any button.
 * @param {MouseEvent} event
 */
function isSecondClick(event) {
  return event.detail > 1;
}

/** @param {DOMRect} place */
function wasJustClicked({ left, right, top, bottom }) {
  return [...clickedPlaces].some(
    (one) => one.left < right && left < one.right && one.top < bottom && top < one.bottom,
  );
}

/** @param {View} content A `Dialog`, or null to close the open one. */
export function showDialog(content) {
  dialog.set(content);
}

export function Overlays() {
  const shown = useStore(toasts);
  return html`${useStore(dialog)}
    <div class="toasts" aria-live="polite">${shown.map(({ tone, text }) => notice(tone, advice(text)))}</div>`;
}

/** @param {{text: string, subject: string, run: () => Promise<Report>}} props */
function ActionButton({ text, subject, run }) {
  const isBusy = useStore(busySubjects).includes(subject);
  /** @param {MouseEvent} event */
  async function onClick(event) {
    const place = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
    if (isSecondClick(event) || wasJustClicked(place)) return;
    if (busySubjects.value.includes(subject)) return;
    clickedPlaces.add(place);
    busySubjects.set([...busySubjects.value, subject]);
    const pause = new Promise((resolve) => setTimeout(resolve, DOUBLE_CLICK_MS));
    pause.then(() => clickedPlaces.delete(place));
    await Promise.all([perform(run, toastFailure), pause]);
    busySubjects.set(busySubjects.value.filter((one) => one !== subject));
  }
  const label = subject ? `${text} ${subject}` : null;
  return html`<button type="button" aria-label=${label} aria-disabled=${isBusy} onClick=${onClick}>
    ${text}
  </button>`;
}

/**
 * A button that makes a change at once.
 * @param {string} text
 * @param {string} subject Completes the text for screen readers, as in "Pause" "queue mail".
 * @param {() => Promise<Report>} run
 */
export function actionButton(text, subject, run) {
  return html`<${ActionButton} text=${text} subject=${subject} run=${run} />`;
}

/**
 * A button that opens a dialog.
 * @param {string} text
 * @param {string} subject
 * @param {() => View | Promise<View>} content
 */
export function dialogButton(text, subject, content) {
  /** @param {MouseEvent} event */
  async function open(event) {
    if (isSecondClick(event)) return;
    const session = endedSessions.value;
    const [page, before] = [route.value, dialog.value];
    try {
      const view = await content();
      // After a slow response, it would cover another page, or swap the dialog that is being read.
      const isTaken = dialog.value && dialog.value !== before;
      if (route.value === page && !isTaken) showDialog(view);
    } catch (error) {
      if (session === endedSessions.value) toastFailure(error);
    }
  }
  const label = subject ? `${text} ${subject}` : null;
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
 * @property {boolean} [tall] For a form whose fields come and go: its buttons stay in place.
 * @property {(values: Record<string, string>) => Promise<Report>} [submit] If it throws, the
 *   dialog stays open and shows the error.
 * @property {Seen} [seen] For a `submit` that sends a condition.
 */

/**
 * @typedef {object} Seen
 * @property {Facts} facts What the condition covers. A conflict lists those that have changed.
 * @property {() => Promise<View>} again Reads the subject, and returns this dialog for it.
 */

/** @typedef {{facts: Facts, initial: Input, input: Input}} Earlier A dialog that has met a conflict. */

/** @param {DialogOptions & {earlier?: Earlier, children: View}} props */
function Dialog({ title, confirm, danger, wide, tall, submit, seen, earlier, children }) {
  const element = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const form = useRef(/** @type {HTMLFormElement | null} */ (null));
  const initial = useRef(/** @type {Input} */ (new Map()));
  const [{ busy, problem }, setStatus] = useState({
    busy: Boolean(earlier),
    problem: /** @type {View} */ (undefined),
  });
  useLayoutEffect(() => {
    element.current?.showModal();
    if (!form.current) return;
    initial.current = inputOf(form.current);
    if (!earlier) return;
    carryOver(form.current, earlier.initial, earlier.input).then((input) =>
      setStatus({ busy: false, problem: seen && conflictNotice(earlier.facts, seen.facts, input) }),
    );
  }, []);
  const close = () => element.current?.close();

  /** @param {Seen} seen */
  async function reopen({ facts, again }) {
    const current = /** @type {import("../vendor/preact.js").VNode} */ (await again());
    if (!form.current) return;
    const own = { facts, initial: initial.current, input: inputOf(form.current) };
    close(); // the focus goes back to the button, so the next dialog returns it there too
    // With a new key, the fields start from the current values.
    showDialog(cloneElement(current, { key: {}, earlier: own }));
  }

  /** @param {unknown} error */
  async function fail(error) {
    if (!element.current?.open) return toastFailure(error);
    if (seen && isConflict(error)) {
      await reopen(seen).catch(fail);
      return;
    }
    const ofInput = isConflict(error) ? undefined : inputProblem(error, form.current);
    setStatus({ busy: false, problem: ofInput ?? notice("bad", advice(failureText(error, true))) });
  }

  /** @param {SubmitEvent} event */
  function onSubmit(event) {
    event.preventDefault();
    if (busy || !submit) return;
    setStatus({ busy: true, problem: undefined });
    perform(async () => {
      const report = await submit(submittedValues(event));
      close();
      return report;
    }, fail);
  }

  const onClose = () => element.current && showDialog(null);
  /** @param {MouseEvent} event */
  function ignoreSecondClick(event) {
    if (!isSecondClick(event)) return;
    event.preventDefault();
    event.stopPropagation();
  }
  const size = [wide && "wide", tall && "tall"].filter(Boolean).join(" ");
  return html`<dialog ref=${element} class=${size || null} aria-label=${title} onClose=${onClose}>
    <form ref=${form} onSubmit=${onSubmit}>
      <h2>${title}</h2>
      ${children}
      <footer onClickCapture=${ignoreSecondClick}>
        ${problem}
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
