/** What the browser remembers: the theme, the time zone, the API key and the latest sign-out. */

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

// No tab can reach the key of another that is closed, discarded or on another site. So each sign-out
// leaves a new id in the shared storage, and a tab's key counts only with the id that it was given at.
let knownSignOut = read("localStorage", "sign-out");
if (read("sessionStorage", "sign-out") !== knownSignOut) write("sessionStorage", "key", "");
let key = read("sessionStorage", "key") ?? read("localStorage", "key") ?? "";

/** Whether the user has signed out in any tab since this one got its key. */
export function hasSignedOut() {
  return read("localStorage", "sign-out") !== knownSignOut;
}

/** @param {string} id */
export function recordSignOut(id) {
  write("localStorage", "key", "");
  write("localStorage", "sign-out", id);
}

export function apiKey() {
  return hasSignedOut() ? "" : key;
}

/**
 * @param {string} value
 * @param {boolean} [remember] Whether the key outlives the tab.
 */
export function setApiKey(value, remember = false) {
  key = value;
  if (value) knownSignOut = read("localStorage", "sign-out");
  write("sessionStorage", "sign-out", knownSignOut ?? "");
  write("sessionStorage", "key", remember ? "" : value);
  // After a sign-out, a key that the device remembers is that of a later session.
  if (!hasSignedOut()) write("localStorage", "key", remember ? value : "");
}
