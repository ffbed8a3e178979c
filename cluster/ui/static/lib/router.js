/** The page and its filters are in the URL's fragment, so every view can be shared. */

import { queryString } from "./api.js";
import { Store } from "./store.js";

/** @typedef {{section: string, id: string, query: Record<string, string>}} Route */

/** @returns {Route} */
function parse() {
  const [target, ...search] = location.hash.slice(1).split("?");
  const [, section = "", id = ""] = target.split("/");
  const query = Object.fromEntries(new URLSearchParams(search.join("?")));
  try {
    return { section, id: decodeURIComponent(id), query };
  } catch {
    return { section, id, query };
  }
}

export const route = new Store(parse());
addEventListener("hashchange", () => route.set(parse()));

/**
 * @param {string} section
 * @param {string} [id]
 * @param {import("./api.js").Query} [query]
 */
export function href(section, id = "", query = {}) {
  return `#/${section}${id && `/${encodeURIComponent(id)}`}${queryString(query)}`;
}

/**
 * Returns the current page's address with some parameters changed. Null removes one.
 * @param {import("./api.js").Query} changes
 */
export function hrefWith(changes) {
  const { section, id, query } = route.value;
  return href(section, id, { ...query, ...changes });
}

/** @param {string} target */
export function navigate(target) {
  location.hash = target;
}

/**
 * Shows another page in place of one that no longer exists. It does not wait for `hashchange`,
 * because the old page would load itself once more.
 * @param {string} target
 */
export function replacePage(target) {
  location.replace(target);
  route.set(parse());
}
