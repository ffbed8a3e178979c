/** Who is signed in, and which controls they get. The node enforces the same rules. */

import { BASE_URL, endedSessions, get, messageOf, newId, rejection } from "./api.js";
import { apiKey, hasSignedOut, PREFIX, recordSignOut, setApiKey } from "./preferences.js";
import { href, replacePage } from "./router.js";
import { Store } from "./store.js";

/** @typedef {{identity?: Api.Identity, needsKey?: boolean, problem?: string, isSignedOut?: boolean, signOutUrl?: string | null}} Session */

const CA_COMMAND = "export TIMEBALL_CA_FILE=ca.pem  # unless the certificate is from a public CA";

/** Only an admin may define their jobs. */
const OWN_TASKS = ["timeball.command", "timeball.notify.mail", "timeball.notify.slack"];
const requiresKey = document.documentElement.dataset.auth === "required";
export const hasSignOn = document.documentElement.dataset.auth === "sso";
/** Whether `timeball ui` adds its own key. The page can then neither end the access nor change it. */
export const isKeyGiven = document.documentElement.dataset.auth === "given";
/** The cluster's URLs, if `timeball ui` serves it. `BASE_URL` then has a secret: never show it. */
export const proxiedUrls = document.documentElement.dataset.urls;

export const session = new Store(/** @type {Session} */ ({ needsKey: requiresKey && !apiKey() }));

/** A hidden tab sends no requests, and a key stays valid after signing out. So tabs tell each other. */
const otherTabs = new BroadcastChannel(PREFIX);

otherTabs.onmessage = ({ data: { name, problem, isSignOut } }) => {
  if (isSignOut) showSignedOut();
  else if (name === session.value.identity?.key_name) endSession(problem);
};

// A page gets no message while it is in the back/forward cache.
addEventListener("pageshow", () => {
  if (hasSignedOut()) showSignedOut();
});

rejection.subscribe((error) => {
  const isExplained = apiKey() || isKeyGiven || error?.message.includes("sign-on");
  const problem = isExplained ? messageOf(error) : undefined;
  const name = session.value.identity?.key_name;
  if (name) otherTabs.postMessage({ name, problem });
  endSession(problem);
});

/** The session that has ended by itself. Only the same user returns to its page. */
let interrupted = /** @type {string | null | undefined} */ (undefined);

export async function identify() {
  /** @type {Api.Identity} */
  const identity = await get("v1/identity");
  if (interrupted && interrupted !== identity.key_name) replacePage(href(""));
  interrupted = undefined;
  session.set({ identity });
  return true;
}

/**
 * @param {string} key
 * @param {boolean} remember
 */
export async function signIn(key, remember) {
  if (!/^[!-~]+$/.test(key))
    return endSession("An API key has only ASCII characters and no spaces.");
  setApiKey(key, remember);
  await identify().catch((error) => endSession(messageOf(error)));
}

/** Ends the session of every tab at this address, whichever key it has. */
export function signOut() {
  recordSignOut(newId());
  otherTabs.postMessage({ name: session.value.identity?.key_name, isSignOut: true });
  showSignedOut();
}

function showSignedOut() {
  endSession();
  session.set({ ...session.value, isSignedOut: true });
}

/** @param {string} [problem] Why it has ended, unless the user has signed out. */
function endSession(problem) {
  const name = session.value.identity?.key_name;
  interrupted = name ?? interrupted;
  setApiKey("");
  endedSessions.set(endedSessions.value + 1);
  document.title = "Timeball";
  if (name && !problem) replacePage(href("")); // the address may have a search for a customer
  const signOutUrl = session.value.identity?.sign_out_url ?? session.value.signOutUrl;
  session.set({ needsKey: true, problem, signOutUrl });
}

/** The address `dir:PATH`, if this is a directory. `BASE_URL` then has a secret: never show it. */
export function directoryUrl() {
  return session.value.identity?.directory_url;
}

/** The shell commands that lead the command line to this cluster. */
export function connectionCommands() {
  const url = directoryUrl() ?? proxiedUrls ?? BASE_URL.slice(0, -1);
  const quoted = /^[\w@%+=:,./-]+$/.test(url) ? url : `'${url.replaceAll("'", "'\\''")}'`;
  const key = session.value.identity?.key_name ? ["export TIMEBALL_API_KEY=..."] : [];
  // A page cannot see who has signed the node's certificate.
  const ca = url.startsWith("https:") ? [CA_COMMAND] : [];
  return [`export TIMEBALL_URLS=${quoted}`, ...ca, ...key];
}

/** @typedef {"read" | "submit" | "operate" | "admin"} Role */

/**
 * The queue patterns of each of the caller's grants that includes a role. None means all queues.
 * @param {Role} role
 */
function scopesOf(role) {
  const { roles = [], queues = [], grants = [] } = session.value.identity ?? {};
  const including = [role, "admin", role === "read" && "operate"];
  return [...grants, ...roles.map((held) => ({ role: held, queues }))]
    .filter((grant) => including.includes(grant.role))
    .map((grant) => grant.queues);
}

/**
 * Whether the caller has a role in a queue or, without one, in every queue that they see.
 * @param {Role} role
 * @param {string} [queue]
 */
export function can(role, queue) {
  const scopes = scopesOf(role);
  if (scopes.some((scope) => scope.length === 0)) return true;
  const wanted = queue ? [queue] : (session.value.identity?.queues ?? []);
  const isGranted = (/** @type {string} */ name) =>
    scopes
      .flat()
      .some((one) => (one.endsWith("*") ? name.startsWith(one.slice(0, -1)) : name === one));
  return wanted.length > 0 && wanted.every(isGranted);
}

/**
 * Whether the caller may pause, resume, cancel and continue the jobs of a queue.
 * @param {string} queue
 */
export function canSteer(queue) {
  return can("operate", queue) || can("submit", queue);
}

/**
 * Whether the caller may change a job's times or arguments.
 * @param {Api.JobView} job
 */
export function canEdit({ queue, task }) {
  return can(OWN_TASKS.includes(task ?? "") ? "admin" : "submit", queue);
}

/** @param {Role} role */
export function canSomewhere(role) {
  return scopesOf(role).length > 0;
}

/**
 * Whether the caller has a role that is not limited to queues.
 * @param {Role} role
 */
export function canOnCluster(role) {
  return scopesOf(role).some((scope) => scope.length === 0);
}
