// A gateway that reads and delays a client's acquires.

import { once } from "node:events";
import { createServer, request as send } from "node:http";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

export const ACQUIRES = ["acquire", "acquire-batch"];

let names = 0;

function idOf(call) {
  return `${call.session}/${call.request_id}`;
}

/**
 * Starts a client behind a gateway. That records each request's method, and the most batched acquires that were
 * neither answered nor cancelled at once. `hold` delays some methods until its result is called.
 */
export async function startGateway(t, server, options = {}) {
  const gateway = { methods: [], ids: new Set(), sessionPeak: 0, totalPeak: 0, delayMs: 0 };
  const gates = new Map();
  const unanswered = new Set();
  const cancelled = new Set();
  gateway.count = (method) => gateway.methods.filter((each) => each === method).length;
  gateway.hold = (...methods) => {
    let open;
    const gate = new Promise((resolve) => {
      open = resolve;
    });
    for (const method of methods) gates.set(method, gate);
    t.after(open);
    return open;
  };
  const record = (acquires) => {
    for (const call of acquires) unanswered.add(call);
    const inTransit = [...unanswered].filter((call) => !cancelled.has(idOf(call)));
    const ofSession = inTransit.filter((call) => call.session === acquires[0].session);
    gateway.sessionPeak = Math.max(gateway.sessionPeak, ofSession.length);
    gateway.totalPeak = Math.max(gateway.totalPeak, inTransit.length);
  };
  const forward = async (request, response) => {
    const method = request.url.slice("/v1/".length);
    const body = (await text(request)) || undefined;
    const fields = JSON.parse(body ?? "{}");
    gateway.methods.push(method);
    const acquires = method === "acquire-batch" ? fields.calls : [];
    if (acquires.length > 0) record(acquires);
    for (const call of method === "acquire" ? [fields] : acquires) gateway.ids.add(idOf(call));
    response.on("close", () => {
      for (const call of acquires) unanswered.delete(call);
    });
    await Promise.all([gates.get(method), ACQUIRES.includes(method) && sleep(gateway.delayMs)]);
    const headers = { "content-type": "application/json" };
    const upstream = send(new URL(request.url, server.proxy), { method: request.method, headers }).end(body);
    const [reply] = await once(upstream, "response");
    const replyBody = await text(reply);
    for (const call of acquires) unanswered.delete(call);
    if (method === "cancel") cancelled.add(idOf(fields));
    response.writeHead(reply.statusCode).end(replyBody);
  };
  const listener = createServer((request, response) =>
    forward(request, response).catch(() => response.destroy()),
  );
  await once(listener.listen(0, "127.0.0.1"), "listening");
  const proxy = `127.0.0.1:${listener.address().port}`;
  const client = server.client({ proxy, logger: { warn() {} }, ...options });
  t.after(async () => {
    await client.close();
    listener.close();
  });
  return { client, gateway, name: `/ls/test/lock${++names}` };
}

/** Returns the holds under `name`, as the cluster has them. */
export async function listHolds(server, name) {
  for await (const { changes } of server.client().watchPrefix(name)) return changes;
}
