// Parses responses. Any of them may come from a balancer, so only the proxy's own forms have a meaning.

import { METHODS, type Method, type Problem, type Replies } from "../protocol.js";
import type { Exchange } from "./exchange.js";

/** An error with the proxy's `reason`. */
export class Rejection extends Error {
  readonly problem: Problem;

  constructor(problem: Problem) {
    super(problem.detail ?? problem.reason);
    this.problem = problem;
  }
}

/** The response of a proxy that uses TLS to a request in plaintext. */
export class PlaintextError extends Error {}

/** Returns the reply in a body or in an event's data, or throws. */
export function parseReply<M extends Method>(
  method: M,
  { status, batchResult }: Exchange,
  text: string,
): Replies[M] {
  const body = asObject(batchResult ?? parseJson(text));
  if (body?.reason === "TLS_REQUIRED") throw new PlaintextError("HTTP status 400");
  if (typeof body?.reason === "string" && typeof body.status === "number") {
    throw new Rejection(body as unknown as Problem);
  }
  const { field } = METHODS[method];
  // 423 is an acquire's usual reply if it has no grant.
  const isReply = status === 200 || (status === 423 && field === "outcome");
  if (isReply && body && (!field || field in body)) return body as unknown as Replies[M];
  throw new Error(`HTTP status ${status}, with a body that is not from a Lockstep proxy`);
}

/** Yields the data of each server-sent event, or the body of any other response. */
export async function* events(exchange: Exchange): AsyncGenerator<string> {
  let text = await exchange.read();
  if (!exchange.isEventStream) return yield text;
  for (let partial = ""; text; text = await exchange.read()) {
    const lines = (partial + text).split("\n");
    partial = lines.pop() ?? "";
    for (const line of lines) {
      if (line.startsWith("data:")) yield line.slice("data:".length);
    }
  }
}

function asObject(value: unknown): Record<string, unknown> | undefined {
  return value && typeof value === "object" ? (value as Record<string, unknown>) : undefined;
}

function parseJson(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}
