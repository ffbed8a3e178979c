/**
 * Keeps data current by polling. Unlike the event stream, a poll costs the same at any job rate,
 * and has no position to lose when the leader changes. A hidden tab sends nothing.
 */

import { useLayoutEffect, useState } from "../vendor/preact-hooks.js";
import { ApiError } from "./api.js";
import { Store } from "./store.js";
import { now } from "./time.js";

/**
 * @template T
 * @typedef {{data?: T, error?: unknown}} Polled
 */

const RETRY_MS = 1_500;
/** Followers and archives apply a write a moment after the leader has responded. */
const SETTLE_MS = 700;
/** Data is old once its refresh is this late. */
const PATIENCE_MS = 5_000;
/** A tab that becomes visible has this long to refresh, so that no notice flashes up. */
const GRACE_MS = 1_000;

/** Whether pages update by themselves. */
export const live = new Store(true);
const refreshes = new Store(0);
/** The data on the page that could not be refreshed: when each was loaded, and what went wrong. */
export const oldData = new Store(/** @type {{loadedMs: number, error?: unknown}[]} */ ([]));

/** Loads everything on the page again, after a write. */
export function refresh() {
  const reload = () => refreshes.set(refreshes.value + 1);
  reload();
  setTimeout(reload, SETTLE_MS);
}

/**
 * Calls `load` now, and again `intervalMs` after each response. The last data is kept while the
 * error is transient, and is listed in `oldData`.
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
    let dueMs = 0;
    let loading = false;
    let outdated = false;
    let stopped = false;
    /** @type {{loadedMs: number, error?: unknown}} */
    const age = { loadedMs: 0 };

    /** @param {boolean} isOld */
    function mark(isOld) {
      const others = oldData.value.filter((one) => one !== age);
      if (isOld && !stopped && data !== undefined) oldData.set([...others, age]);
      else if (others.length < oldData.value.length) oldData.set(others);
    }

    async function poll() {
      clearTimeout(timer);
      outdated = loading;
      if (loading || document.hidden) return;
      loading = true;
      let error;
      let waitMs = intervalMs;
      const overdue = setTimeout(mark, Math.max(GRACE_MS, dueMs + PATIENCE_MS - now()), true);
      try {
        const startMs = performance.now();
        data = await load(data);
        age.loadedMs = now();
        waitMs = Math.max(waitMs, restFactor * (performance.now() - startMs));
      } catch (caught) {
        error = caught;
        if (caught instanceof ApiError && caught.transient) waitMs = Math.min(waitMs, RETRY_MS);
        else data = undefined;
      }
      loading = false;
      clearTimeout(overdue);
      dueMs = now() + waitMs;
      age.error = error;
      mark(error !== undefined);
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
      mark(false);
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", pollIfLive);
      for (const end of subscriptions) end();
    };
  }, [key, intervalMs]);
  return state.key === key ? state : {};
}
