/** The template tag of all views. It builds DOM nodes, so an interpolated value is always text. */

import htm from "../vendor/htm.js";
import { h } from "../vendor/preact.js";

/** @typedef {import("../vendor/preact.js").ComponentChildren} View */

export const html = htm.bind(h);
