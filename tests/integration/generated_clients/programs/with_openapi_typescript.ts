// Uses the types that openapi-typescript makes. It is only compiled.
import type { components, operations } from "./api.js";

type Schemas = components["schemas"];

export const delay: Schemas["NewJob"]["schedule"] = { type: "after", delay_ms: 200 };
// @ts-expect-error: a schedule has its own fields
export const mixed: Schemas["NewJob"]["schedule"] = { type: "after", expression: "@daily" };

export function unite(union: Schemas["ScheduleUnion"]): Schemas["NewJob"]["schedule"] {
  return union;
}

export const query: operations["listJobs"]["parameters"]["query"] = {
  created_after: Date.now(),
  created_before: "2200-01-01T00:00:00Z",
};

export function beat(claimed: Schemas["Claimed"]): number {
  return claimed.executions[0].token;
}

export function fields(problem: Schemas["Problem"]): string[] {
  return problem.errors.map((error) => error.field);
}
