// A Timeball worker for Node.js 26 or later that uses only the HTTP API.
//
//     TIMEBALL_URLS=http://127.0.0.1:8401,http://127.0.0.1:8402 node worker.mjs QUEUE

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

const URLS = process.env.TIMEBALL_URLS?.split(",") ?? [];
const API_KEY = process.env.TIMEBALL_API_KEY;
const QUEUE = process.argv[2] ?? "default";
const LEASE_MS = Number(process.env.LEASE_MS ?? 10_000);
const BEAT_MS = Math.ceil(LEASE_MS / 3); // AbortSignal.timeout accepts only whole numbers
const WAIT_MS = 2_000;
const WITHDRAW_MS = 5_000;
const NAME = `${hostname()}-${process.pid}`;

/** The work. It may run more than once: deduplicate its effects by `execution.idempotency_key`. */
async function handle({ payload }, signal) {
  if (typeof payload?.name !== "string") throw new TypeError("the payload needs a name");
  await sleep(payload.work_ms ?? 0, undefined, { signal });
  return { greeting: `Hello, ${payload.name}` };
}

let node = 0;

/**
 * Send a request until a node gives a definite response, or `signal` aborts. Repeating is safe,
 * because a claim has a request id and a report has a fencing token.
 */
async function post(path, body, { waitMs = 0, signal } = {}) {
  const headers = { "Content-Type": "application/json" };
  if (API_KEY) headers.Authorization = `Bearer ${API_KEY}`;
  const request = { method: "POST", headers, body: JSON.stringify(body) };
  for (;;) {
    const tried = node;
    let pauseMs = 50 + Math.random() * 100;
    const url = new URL(path, URLS[tried]);
    const timeout = AbortSignal.timeout(waitMs + BEAT_MS);
    try {
      const response = await fetch(url, { ...request, signal: timeout });
      const reply = await response.json();
      if (response.status < 500 && response.status !== 429) return { ok: response.ok, ...reply };
      pauseMs += reply.retry_after_ms ?? 0;
    } catch (error) {
      console.error(`${URLS[tried]} failed: ${error.cause?.code ?? error.message}`);
    }
    node = (tried + 1) % URLS.length;
    await sleep(pauseMs, undefined, { signal });
  }
}

/** Wait for a job. Return nothing if `signal` has aborted and the claim got no response. */
async function claim(signal) {
  const id = randomUUID();
  const body = { queue: QUEUE, worker: NAME, wait_ms: WAIT_MS, lease_ms: LEASE_MS, request_id: id };
  try {
    return await post("/v1/claims", body, { waitMs: WAIT_MS, signal });
  } catch (error) {
    if (!signal.aborted) throw error;
  }
  // The lost response may have had a lease. Unless it is withdrawn, its job loses an attempt.
  const limit = AbortSignal.timeout(WITHDRAW_MS);
  await post(`/v1/claims/${id}/withdraw`, undefined, { signal: limit }).catch(() => {
    console.error("the last claim was not withdrawn: no node responded");
  });
}

/** Extend the lease until `done` aborts. Abort `work` if the lease is lost or the job cancelled. */
async function keepLease(path, token, work, done) {
  for (;;) {
    const beat = await post(`${path}/heartbeat`, { token }, { signal: done });
    if (!beat.ok) return work.abort(new Error("the lease was lost"));
    if (beat.verdict === "cancel_requested") work.abort(new Error("the job was cancelled"));
    await sleep(BEAT_MS, undefined, { signal: done });
  }
}

async function run(execution) {
  const { execution_id: id, token } = execution;
  const path = `/v1/executions/${id}`;
  const [work, done] = [new AbortController(), new AbortController()];
  keepLease(path, token, work, done.signal).catch((error) => {
    if (!done.signal.aborted) work.abort(error);
  });
  let report;
  try {
    const result = await handle(execution, work.signal);
    report = await post(`${path}/complete`, { token, result });
    if (report.status === 413) throw new RangeError(report.detail);
    if (report.ok) console.log(`${id} succeeded`);
  } catch (error) {
    const failure = { error_type: error.name, message: error.message, backtrace: error.stack };
    report = await post(`${path}/fail`, { token, ...failure });
    console.log(`${id} failed: ${error.message}`);
  } finally {
    done.abort();
  }
  if (!report.ok) console.error(`${id}: the report was rejected: ${report.detail}`);
}

if (URLS.length === 0) throw new Error("set TIMEBALL_URLS to the cluster's URLs");
const stop = new AbortController();
for (const name of ["SIGTERM", "SIGINT"]) process.once(name, () => stop.abort());

while (!stop.signal.aborted) {
  const claimed = await claim(stop.signal);
  if (!claimed) break;
  if (!claimed.ok) throw new Error(`cannot claim: ${claimed.detail}`);
  for (const execution of claimed.executions) await run(execution);
  if (claimed.instruction === "terminate") break;
  if (claimed.instruction === "quiet") await sleep(WAIT_MS);
}
