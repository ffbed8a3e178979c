/** The frames of a page: header, cards, notices, and the loading, empty and error states. */

import { ApiError, messageOf } from "../lib/api.js";
import { html } from "../lib/html.js";
import { href } from "../lib/router.js";
import { useEffect } from "../vendor/preact-hooks.js";
import { icon } from "./icons.js";

/** @import {View} from "../lib/html.js" */

/**
 * @param {{title: string, parent?: [string, string], status?: View, subtitle?: View,
 *   children?: View}} props `parent` is a section and its name. The children are controls.
 */
export function PageHeader({ title, parent, status, subtitle, children }) {
  useEffect(() => {
    document.title = `${title} · Timeball`;
  }, [title]);
  return html`<header class="page-header">
    <div>
      ${parent && html`<a class="parent" href=${href(parent[0])}>‹ ${parent[1]}</a>`}
      <div class="title"><h1>${title}</h1>${status}</div>
      ${subtitle && html`<p class="muted">${subtitle}</p>`}
    </div>
    <div class="controls">${children}</div>
  </header>`;
}

/** @param {{title: string, aside?: View, children: View}} props */
export function Card({ title, aside, children }) {
  return html`<section class="card" aria-label=${title}>
    <header><h2>${title}</h2>${aside && html`<div class="controls">${aside}</div>`}</header>
    ${children}
  </section>`;
}

/**
 * @param {"good" | "info" | "warning" | "bad"} tone
 * @param {View} content
 */
export function notice(tone, content) {
  return html`<div class="notice ${tone}" role=${tone === "bad" ? "alert" : "status"}>
    ${icon(tone)}<div>${content}</div>
  </div>`;
}

/**
 * Says so if a response is not based on the whole history.
 * @param {Api.HistoryStatus | null | undefined} history
 */
export function historyNotice(history) {
  if (!history || history.state === "complete") return null;
  return notice(history.state === "off" ? "info" : "warning", messageOf(history.detail));
}

/**
 * @param {string} title
 * @param {View} [help]
 */
export function empty(title, help) {
  return html`<div class="empty"><strong>${title}</strong>${help && html`<p>${help}</p>`}</div>`;
}

/**
 * Renders polled data, or its loading or error state.
 * @template T
 * @param {import("../lib/polling.js").Polled<T>} polled
 * @param {(data: T) => View} render
 */
export function loaded({ data, error }, render) {
  if (data !== undefined) return render(data);
  if (error === undefined) {
    return html`<div class="empty loading" role="status" aria-busy="true">Loading…</div>`;
  }
  const status = error instanceof ApiError ? error.status : -1;
  const title = { 403: "Not permitted", 404: "Not found" }[status] ?? "Cannot load this";
  const retrying = error instanceof ApiError && error.transient ? ". Retrying…" : "";
  return html`<div class="empty failed" role="alert">
    <strong>${title}</strong><p>${messageOf(error)}${retrying}</p>
  </div>`;
}

/**
 * A grid of labelled values. Those without a value are left out.
 * @param {[string, View][]} entries
 */
export function facts(entries) {
  return html`<dl class="facts">
    ${entries
      .filter(([, value]) => value || value === 0)
      .map(([label, value]) => html`<div key=${label}><dt>${label}</dt><dd>${value}</dd></div>`)}
  </dl>`;
}

/**
 * A row of links of which one is current.
 * @param {string} label
 * @param {{text: string, href: string, current: boolean}[]} links
 */
export function segments(label, links) {
  return html`<nav class="segments" aria-label=${label}>
    ${links.map(({ text, href, current }) => html`<a href=${href} aria-current=${current}>${text}</a>`)}
  </nav>`;
}
