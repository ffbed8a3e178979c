// Uses the client that swagger-typescript-api makes. It is only compiled.
import { Api } from "./api.js";

const api = new Api().v1;

export async function run(): Promise<number> {
  await api.createJob({ schedule: { type: "after", delay_ms: 200 } });
  // @ts-expect-error: a schedule has its own fields
  await api.createJob({ schedule: { type: "after", expression: "@daily" } });
  await api.listJobs({ created_after: Date.now(), created_before: "2200-01-01T00:00:00Z" });
  const claimed = await api.claimExecutions({ worker: "generated" });
  return claimed.data.executions[0].token;
}
