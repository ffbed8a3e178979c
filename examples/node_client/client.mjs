// Calls Python tasks from Node.js: enqueue, read a stream, send a message, ask and cancel.
// The types in api.ts are generated from the cluster's OpenAPI description; see the README.

/** @import * as Api from "./api.ts" */

const [url] = (process.env.TIMEBALL_URLS ?? "http://127.0.0.1:7001").split(",");
const key = process.env.TIMEBALL_API_KEY;

/**
 * @param {string} path
 * @param {object} [body] With one, the request is a POST.
 * @param {Record<string, string>} [headers]
 */
async function request(path, body, headers) {
  const response = await fetch(url + path, {
    method: body ? "POST" : "GET",
    body: body && JSON.stringify(body),
    headers: {
      ...(body && { "Content-Type": "application/json" }),
      ...(key && { Authorization: `Bearer ${key}` }),
      ...headers,
    },
  });
  if (response.ok) return response;
  /** @type {Api.Problem} */
  const problem = await response.json();
  throw new Error(`${problem.status}: ${problem.detail}`);
}

/**
 * @param {string} task
 * @param {Api.NewTaskJob} call
 * @returns {Promise<Api.JobCreated>}
 */
async function enqueue(task, call) {
  return (await request(`/v1/tasks/${encodeURIComponent(task)}/jobs`, call)).json();
}

/**
 * Yields all items so far whenever a stream changes. A retry of the task may take items back.
 * @param {string} path
 */
async function* follow(path) {
  const reader = (await request(path)).body?.pipeThrough(new TextDecoderStream()).getReader();
  /** @type {unknown[]} */
  const items = [];
  let buffer = "";
  try {
    for (let read = await reader?.read(); read?.value; read = await reader?.read()) {
      const frames = (buffer + read.value).split("\n\n");
      buffer = frames.pop() ?? "";
      for (const frame of frames) {
        const [event, data] = [/^event: (.*)/m, /^data: (.*)/m].map((one) => one.exec(frame)?.[1]);
        if (event === "end") return;
        if (data === undefined) continue;
        if (event === "discard") items.length = JSON.parse(data).keep;
        else items.push(JSON.parse(data));
        yield items;
      }
    }
    throw new Error("the stream was interrupted");
  } finally {
    await reader?.cancel();
  }
}

const WAIT = { Prefer: "wait=30" };

const chat = await enqueue("chat", { args: { name: "Ada", email: "ada@example.com" } });
const { execution_id } = chat;

for await (const words of follow(`/v1/executions/${execution_id}/streams/greeting`)) {
  if (words.length < 2) continue;
  console.log("stream:", words.join(" "));
  break;
}

/** @type {Api.NewMessage} */
const note = { execution_id, name: "note", value: "tea", message_id: "note-1" };
await request("/v1/messages", note);

/** @type {Api.NewMessage} */
const question = { execution_id, name: "repeat", value: 2, message_id: "repeat-1" };
/** @type {Api.RequestView} */
const reply = await (await request("/v1/requests", question, WAIT)).json();
console.log("ask:", reply.status, JSON.stringify(reply.result));

await request(`/v1/jobs/${chat.job_id}/cancel`, {});
/** @type {Api.ExecutionView} */
const ended = await (await request(`/v1/executions/${execution_id}`, undefined, WAIT)).json();
console.log("cancel:", ended.state);

const report = await enqueue("report", { args: { lines: 7_000 } });
/** @type {Api.ExecutionView} */
const done = await (await request(`/v1/executions/${report.execution_id}`, undefined, WAIT)).json();
console.log("result:", String(done.result).length, "characters");

await enqueue("report", { args: { lines: "many" } }).catch((error) => console.log(error.message));
