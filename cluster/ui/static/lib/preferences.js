/** What the browser remembers: the theme, the time zone and the API key. */

import { Store } from "./store.js";

/** @typedef {"localStorage" | "sessionStorage"} Area */

/** One proxy may serve several clusters, under different paths. */
export const PREFIX = `timeball:${location.pathname}:`;

/**
 * @param {Area} area
 * @param {string} name
 */
function read(area, name) {
  try {
    return window[area].getItem(PREFIX + name);
  } catch {
    return null; // The user has blocked storage.
  }
}

/**
 * @param {Area} area
 * @param {string} name
 * @param {string} value An empty value removes the entry.
 */
function write(area, name, value) {
  try {
    if (value) window[area].setItem(PREFIX + name, value);
    else window[area].removeItem(PREFIX + name);
  } catch {
    // The value then lasts until the page is closed.
  }
}

/**
 * @param {string} name
 * @param {string} fallback
 */
function preference(name, fallback) {
  const store = new Store(read("localStorage", name) ?? fallback);
  store.subscribe((value) => write("localStorage", name, value));
  return store;
}

/** "system", "light" or "dark". */
export const theme = preference("theme", "system");
/** "local" or "utc". */
export const zone = preference("zone", "local");

let key = read("sessionStorage", "key") ?? read("localStorage", "key") ?? "";

export function apiKey() {
  return key;
}

/**
 * @param {string} value
 * @param {boolean} [remember] Whether the key outlives the tab.
 */
export function setApiKey(value, remember = false) {
  key = value;
  write("sessionStorage", "key", remember ? "" : value);
  write("localStorage", "key", remember ? value : "");
}
