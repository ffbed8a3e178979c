/** Asks for an API key, or leads back to the single sign-on. */

import { checkbox, field, formValues } from "../components/forms.js";
import { logo } from "../components/icons.js";
import { notice } from "../components/layout.js";
import { html } from "../lib/html.js";
import { hasSignOn, proxiedUrls, session, signIn } from "../lib/session.js";

/** @param {SubmitEvent} event */
function onSubmit(event) {
  event.preventDefault();
  const values = formValues(event);
  signIn(values.key.trim(), "remember" in values);
}

/** @param {{problem?: string}} props */
export function SignIn({ problem }) {
  const attributes = { type: "password", required: true, autofocus: true };
  const mayRemember = !proxiedUrls; // another user of this machine may have this port next
  return html`<main class="sign-in">
    <form class="card" onSubmit=${onSubmit}>
      <h1>${logo()}Sign in to Timeball</h1>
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
