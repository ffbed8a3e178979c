/** Starts the page: applies the theme, then shows the sign-in form or the application. */

import { loaded } from "./components/layout.js";
import { html } from "./lib/html.js";
import { usePoll } from "./lib/polling.js";
import { theme } from "./lib/preferences.js";
import { identify, session } from "./lib/session.js";
import { useStore } from "./lib/store.js";
import { Shell } from "./shell/shell.js";
import { SignIn } from "./shell/sign-in.js";
import { render } from "./vendor/preact.js";

function Connecting() {
  return html`<main>${loaded(usePoll(identify, []), () => null)}</main>`;
}

function App() {
  const { identity, needsKey, problem, isSignedOut } = useStore(session);
  if (identity) return html`<${Shell} identity=${identity} />`;
  if (needsKey) return html`<${SignIn} problem=${problem} isSignedOut=${isSignedOut} />`;
  return html`<${Connecting} />`;
}

function applyTheme() {
  document.documentElement.dataset.theme = theme.value;
}

applyTheme();
theme.subscribe(applyTheme);
const root = /** @type {HTMLElement} */ (document.getElementById("app"));
root.replaceChildren();
render(html`<${App} />`, root);
