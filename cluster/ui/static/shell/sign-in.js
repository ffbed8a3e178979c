/** Asks for an API key, or leads back to the single sign-on. Says what a sign-out does not end. */

import { formDialog, showDialog } from "../components/actions.js";
import { checkbox, field, formValues } from "../components/forms.js";
import { logo } from "../components/icons.js";
import { notice } from "../components/layout.js";
import { html } from "../lib/html.js";
import { hasSignOn, isKeyGiven, proxiedUrls, session, signIn, signOut } from "../lib/session.js";

// A page can reach neither the storage of another origin nor the provider's session.
const OTHER_ADDRESSES =
  "A sign-in at another address, such as another node's, lasts until you sign out there.";
const PROVIDER = "Single sign-on can let this browser in again until you sign out at the provider.";

/** @param {Api.Identity} identity */
export function signOutControl({ is_person, sign_out_url }) {
  if (isKeyGiven) return html`<small>Stop <code>timeball ui</code> to end this access.</small>`;
  if (is_person && !sign_out_url) return null;
  const onClick = sign_out_url ? () => showDialog(signOutDialog(sign_out_url)) : signOut;
  return html`<button type="button" onClick=${onClick}>Sign out</button>`;
}

/**
 * The proxy's page follows, so this must say beforehand what remains.
 * @param {string} url
 */
function signOutDialog(url) {
  async function submit() {
    signOut();
    location.assign(url);
    return undefined;
  }
  return formDialog(
    { title: "Sign out", confirm: "Sign out", submit },
    html`<p>This ends your session at this address. ${PROVIDER}</p>`,
  );
}

/** @param {SubmitEvent} event */
function onSubmit(event) {
  event.preventDefault();
  const values = formValues(event);
  signIn(values.key.trim(), "remember" in values);
}

/**
 * A browser obeys `autofocus` only once for each document, and so not after a sign-out.
 * @param {HTMLElement | null} input
 */
function takeFocus(input) {
  input?.focus();
}

/** @param {{problem?: string}} props */
function GivenKeyRejected({ problem }) {
  return html`<main class="sign-in">
    <div class="card">
      <h1>${logo()}No access to Timeball</h1>
      ${notice("bad", problem)}
      <p>Run <code>timeball ui</code> again with another API key, or with none to sign in here.</p>
    </div>
  </main>`;
}

/** @param {import("../lib/session.js").Session} props */
export function SignIn({ problem, isSignedOut }) {
  if (isKeyGiven) return html`<${GivenKeyRejected} problem=${problem} />`;
  const remains = hasSignOn ? `${OTHER_ADDRESSES} ${PROVIDER}` : OTHER_ADDRESSES;
  const attributes = { type: "password", required: true, ref: takeFocus };
  const mayRemember = !proxiedUrls; // another user of this machine may have this port next
  return html`<main class="sign-in">
    <form class="card" onSubmit=${onSubmit}>
      <h1>${logo()}Sign in to Timeball</h1>
      ${isSignedOut && notice("info", `Every tab at this address is signed out. ${remains}`)}
      ${hasSignOn && html`<a class="button" href=${session.value.signOutUrl ?? location.pathname}>Use single sign-on</a>`}
      ${field("API key", "key", "", { ...attributes, autocomplete: "current-password" })}
      ${mayRemember && checkbox("Remember on this device", "remember")}
      ${problem && notice("bad", problem)}
      <button class="primary">Sign in</button>
      <p class="muted">
        A key with the role <code>read</code> can look at everything in its queues. An admin creates
        one with <code>timeball apikey create</code>.
      </p>
    </form>
  </main>`;
}
