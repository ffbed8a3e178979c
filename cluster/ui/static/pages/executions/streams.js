/** The streams of an execution, followed while it runs. */

import { Card, empty, notice } from "../../components/layout.js";
import { codeBlock } from "../../components/values.js";
import { frames, messageOf, path } from "../../lib/api.js";
import { count } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { parseJson, parseValue, toJson } from "../../lib/json.js";
import { useEffect, useState } from "../../vendor/preact-hooks.js";

const SHOWN_CHARACTERS = 50_000;
const RETRY_MS = 1_000;

/**
 * Reads a stream to its end, across reconnects.
 * @param {string} target
 * @param {AbortSignal} signal
 * @param {(texts: string[], problem: string) => void} show
 */
async function follow(target, signal, show) {
  /** @type {string[]} */
  const texts = [];
  let after = "";
  while (!signal.aborted) {
    try {
      for await (const part of frames(target, { after }, signal)) {
        for (const { id, event, data } of part) {
          after = id ?? after;
          if (event === "discard") texts.length = parseJson(data).keep;
          else if (data && !event) texts.push(asText(parseValue(data)));
        }
        show(texts, "");
        if (part.at(-1)?.event === "end") return;
      }
    } catch (error) {
      if (!signal.aborted) show(texts, messageOf(error));
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/**
 * Strings are joined, as tokens are. Any other item gets a line.
 * @param {unknown} item
 */
function asText(item) {
  return typeof item === "string" ? item : `${toJson(item)}\n`;
}

/**
 * Follows one stream at a time, because a browser has few connections to a node.
 * @param {{execution: Api.ExecutionView}} props
 */
export function Streams({ execution: { execution_id: id, streams, finished_at } }) {
  const names = Object.keys(streams ?? {});
  const [name, setName] = useState(names[0]);
  const [shown, setShown] = useState({ text: "", items: 0, problem: "" });
  useEffect(() => {
    const reading = new AbortController();
    follow(path`v1/executions/${id}/streams/${name}`, reading.signal, (texts, problem) =>
      setShown({ text: texts.join(""), items: texts.length, problem }),
    );
    return () => reading.abort();
  }, [id, name, finished_at]); // a replay continues a stream that had ended
  const cut = shown.text.length > SHOWN_CHARACTERS ? "…" : "";
  return html`
    <${Card} title="Streams">
      <div class="body">
        <select aria-label="Stream" value=${name}
          onChange=${(/** @type {{target: HTMLSelectElement}} */ event) => setName(event.target.value)}>
          ${names.map((one) => html`<option key=${one}>${one}</option>`)}
        </select>
        <span class="muted"> Items: ${count(shown.items)}</span>
        ${shown.problem && notice("warning", shown.problem)}
        ${shown.items ? codeBlock(`Stream ${name}`, cut + shown.text.slice(-SHOWN_CHARACTERS)) : empty("No items")}
      </div>
    <//>`;
}
