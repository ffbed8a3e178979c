/**
 * Keeps data current by polling. Unlike the event stream, a poll costs the same at any job rate,
 * and has no position to lose when the leader changes. A hidden tab sends nothing.
 */

import { useLayoutEffect, useState } from "../vendor/preact-hooks.js";
import { ApiError } from "./api.js";
import { Store } from "./store.js";

/**
 * @template T
 * @typedef {{data?: T, error?: unknown}} Polled
 */

const RETRY_MS = 1_500;
/** Followers and archives apply a write a moment after the leader has responded. */
const SETTLE_MS = 700;

/** Whether pages update by themselves. */
export const live = new Store(true);
const refreshes = new Store(0);

/** Loads everything on the page again, after a write. */
export function refresh() {
  const now = () => refreshes.set(refreshes.value + 1);
  now();
  setTimeout(now, SETTLE_MS);
}

/**
 * Calls `load` now, and again `intervalMs` after each response. The last data is kept while the
 * error is transient.
 * @template T
 * @param {(previous: T | undefined) => Promise<T>} load
 * @param {unknown[]} inputs What `load` depends on. A change discards the data.
 * @param {number} [intervalMs]
 * @param {number} [restFactor] For an expensive `load`: waits at least this many times its duration.
 * @returns {Polled<T>}
 */
export function usePoll(load, inputs, intervalMs = 3_000, restFactor = 0) {
  const key = JSON.stringify(inputs);
  const [state, setState] = useState(/** @type {Polled<T> & {key?: string}} */ ({}));
  useLayoutEffect(() => {
    /** @type {T | undefined} */
    let data;
    let timer = 0;
    let loading = false;
    let outdated = false;
    let stopped = false;

    async function poll() {
      clearTimeout(timer);
      outdated = loading;
      if (loading || document.hidden) return;
      loading = true;
      let error;
      let waitMs = intervalMs;
      try {
        const startMs = performance.now();
        data = await load(data);
        waitMs = Math.max(waitMs, restFactor * (performance.now() - startMs));
      } catch (caught) {
        error = caught;
        if (caught instanceof ApiError && caught.transient) waitMs = Math.min(waitMs, RETRY_MS);
        else data = undefined;
      }
      loading = false;
      if (stopped) return;
      setState({ data, error, key });
      if (outdated) poll();
      else timer = setTimeout(pollIfLive, waitMs);
    }

    const pollIfLive = () => (live.value || data === undefined) && poll();
    const subscriptions = [refreshes.subscribe(poll), live.subscribe(pollIfLive)];
    document.addEventListener("visibilitychange", pollIfLive);
    poll();
    return () => {
      stopped = true;
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", pollIfLive);
      for (const end of subscriptions) end();
    };
  }, [key, intervalMs]);
  return state.key === key ? state : {};
}
