/** Who is signed in, and which controls they get. The node enforces the same rules. */

import { get, messageOf, rejection } from "./api.js";
import { apiKey, setApiKey } from "./preferences.js";
import { Store } from "./store.js";

/** @typedef {{identity?: Api.Identity, needsKey?: boolean, problem?: string}} Session */

const requiresKey = document.documentElement.dataset.auth === "required";

export const session = new Store(/** @type {Session} */ ({ needsKey: requiresKey && !apiKey() }));

rejection.subscribe((error) => signOut(apiKey() ? messageOf(error) : undefined));

export async function identify() {
  session.set({ identity: await get("v1/identity") });
  return true;
}

/**
 * @param {string} key
 * @param {boolean} remember
 */
export async function signIn(key, remember) {
  if (!/^[!-~]+$/.test(key)) return signOut("An API key has only ASCII characters and no spaces.");
  setApiKey(key, remember);
  await identify().catch((error) => signOut(messageOf(error)));
}

/** @param {string} [problem] */
export function signOut(problem) {
  setApiKey("");
  session.set({ needsKey: true, problem });
}

/**
 * Whether the key has a role. It sees only its own queues, so nothing shown is out of its reach.
 * @param {"read" | "submit" | "admin"} role
 */
export function can(role) {
  const roles = session.value.identity?.roles ?? [];
  return roles.includes("admin") || roles.includes(role);
}

/**
 * Whether the key has a role and is not limited to queues.
 * @param {"read" | "admin"} role
 */
export function canOnCluster(role) {
  return can(role) && session.value.identity?.queues.length === 0;
}
