/** What surrounds every page: navigation, preferences and the state of the connection. */

import { dialogButton, Overlays } from "../components/actions.js";
import { pauseNotice } from "../components/cluster-pause.js";
import { icon, logo } from "../components/icons.js";
import { empty, notice, PageHeader } from "../components/layout.js";
import { SearchForm } from "../components/search-box.js";
import { get, messageOf, reachable } from "../lib/api.js";
import { html } from "../lib/html.js";
import { live, oldData, usePoll } from "../lib/polling.js";
import { theme, zone } from "../lib/preferences.js";
import { href, route } from "../lib/router.js";
import { useStore } from "../lib/store.js";
import { dateTime } from "../lib/time.js";
import {
  useEffect,
  useErrorBoundary,
  useLayoutEffect,
  useRef,
  useState,
} from "../vendor/preact-hooks.js";
import { allowedSections, pageOf, SECTIONS } from "./sections.js";
import { onShortcut, shortcutsDialog } from "./shortcuts.js";
import { signOutControl } from "./sign-in.js";

const OWN_SEARCH_BOX = [href(""), href("executions")];

/** @param {{identity: Api.Identity}} props */
export function Shell({ identity }) {
  const current = useStore(route);
  const main = useRef(/** @type {HTMLElement | null} */ (null));
  const [menuOpen, setMenuOpen] = useState(false);
  /** @type {Api.ClusterView | undefined} */
  const cluster = usePoll(() => get("v1/cluster"), [], 5_000).data;
  const focusMain = () => main.current?.focus({ preventScroll: true });
  const page = href(current.section, current.id);
  const firstPage = useRef(page);

  useLayoutEffect(() => {
    addEventListener("keydown", onShortcut);
    return () => removeEventListener("keydown", onShortcut);
  }, []);
  useEffect(() => {
    if (page === firstPage.current) return;
    firstPage.current = "";
    setMenuOpen(false);
    scrollTo(0, 0);
    if (!main.current?.contains(document.activeElement)) focusMain();
  }, [page]);

  return html`<div class="shell">
    <header class="sidebar ${menuOpen ? "open" : ""}">
      <button type="button" class="skip" onClick=${focusMain}>Skip to content</button>
      <div class="top">
        <a class="brand" href=${href("")}>
          ${logo()}<span>Timeball<small>${cluster ? `${cluster.cluster} · node ${cluster.node}` : "\u00a0"}</small></span>
        </a>
        <button type="button" class="menu" aria-expanded=${menuOpen} onClick=${() => setMenuOpen(!menuOpen)}>
          Menu
        </button>
      </div>
      <nav aria-label="Sections">
        ${allowedSections().map(
          (
            section,
          ) => html`<a href=${href(section.path)} aria-current=${section.path === current.section && "page"}>
            ${icon(section.icon)}${section.name}
          </a>`,
        )}
      </nav>
      <${Settings} identity=${identity} />
    </header>
    <main ref=${main} tabindex="-1">
      <${ConnectionNotice} cluster=${cluster} />
      ${cluster?.pause && pauseNotice(cluster.pause)}
      <${OldDataNotice} />
      ${!OWN_SEARCH_BOX.includes(page) && html`<${SearchForm} key="search ${page}" />`}
      <${Page} key=${page + useStore(zone)} ...${current} />
    </main>
    <${Overlays} />
  </div>`;
}

/** @param {import("../lib/router.js").Route} current */
function Page(current) {
  const [error] = useErrorBoundary((caught) => console.error(caught));
  const section = SECTIONS.find(({ path }) => path === current.section);
  const view = pageOf(current);
  /** @type {(title: string, help: string) => unknown} */
  const problem = (title, help) =>
    html`<${PageHeader} title=${section?.name ?? "Not found"} /><div class="card">${empty(title, help)}</div>`;
  if (error) return problem("This page failed", `${messageOf(error)}. Reload to try again.`);
  if (!view) return problem("There is no such page", "Check the address.");
  if (section && !current.id && !allowedSections().includes(section)) {
    const scope = section.allowed ? " in all queues" : "";
    return problem("Not permitted", `This page needs the role read${scope}.`);
  }
  return html`<${view} ...${current} />`;
}

/** @param {{cluster?: Api.ClusterView}} props */
function ConnectionNotice({ cluster }) {
  if (!useStore(reachable)) {
    const others = (cluster?.nodes ?? [])
      .filter((node) => node.name !== cluster?.node && /^https?:\/\//.test(node.http_url))
      .map(
        (node) => html` <a href="${node.http_url}/ui/${location.hash}">Open node ${node.name}</a>`,
      );
    return notice(
      "bad",
      html`<strong>Disconnected.</strong> This node does not respond, so the page may be out of date.
        ${" "}Reconnecting…<span class="links">${others}</span>`,
    );
  }
  if (!cluster || cluster.leader) return null;
  const reason = cluster.obstacle ? messageOf(cluster.obstacle) : "The nodes are electing one";
  const lost = cluster.nodes.filter((node) => !node.connected).length;
  const cutOff =
    2 * lost > cluster.nodes.length
      ? ` If node ${cluster.node} is only cut off, the other nodes carry on: open one of them.`
      : "";
  return notice(
    "bad",
    html`<strong>The cluster has no leader.</strong> ${reason}. Jobs wait until there is one.${cutOff}`,
  );
}

/** While it is shown, a style takes the colours from the page. */
function OldDataNotice() {
  const old = useStore(oldData);
  if (!old.length) return null;
  const since = dateTime(Math.min(...old.map((one) => one.loadedMs)));
  const error = old.find((one) => one.error)?.error ?? "the node is slow to respond";
  const text = html`<strong>This data is old.</strong> It is from ${since}. ${messageOf(error)}.`;
  return html`<div class="old-data">${notice("warning", text)}</div>`;
}

/**
 * @param {string} label
 * @param {import("../lib/store.js").Store<string>} store
 * @param {Record<string, string>} choices
 */
function setting(label, store, choices) {
  const onChange = (/** @type {Event} */ event) =>
    store.set(/** @type {HTMLSelectElement} */ (event.target).value);
  return html`<label>
    ${label}
    <select aria-label=${label} value=${store.value} onChange=${onChange}>
      ${Object.entries(choices).map(([value, text]) => html`<option value=${value}>${text}</option>`)}
    </select>
  </label>`;
}

/** @param {{identity: Api.Identity}} props */
function Settings({ identity }) {
  const isLive = useStore(live);
  useStore(theme);
  useStore(zone);
  const { is_person, roles, queues } = identity;
  const grants = (is_person && identity.grants) || [{ role: roles.join(", "), queues }];
  const held = grants.map((one) =>
    one.queues.length ? `${one.role} in ${one.queues.join(", ")}` : one.role,
  );
  return html`<div class="settings">
    <label>
      Live updates
      <input type="checkbox" role="switch" checked=${isLive} onChange=${() => live.set(!isLive)} />
    </label>
    ${setting("Times", zone, { local: "Local", utc: "UTC" })}
    ${setting("Theme", theme, { system: "System", light: "Light", dark: "Dark" })}
    ${dialogButton("Keyboard shortcuts", "", shortcutsDialog)}
    ${
      identity.key_name !== null &&
      html`<div class="identity">
        <p><strong>${identity.key_name}</strong><small>${[...new Set(held)].join("; ")}</small></p>
        ${signOutControl(identity)}
      </div>`
    }
  </div>`;
}
