// An HTTP/1.1 load balancer with faults.

import { once } from "node:events";
import { createServer, request } from "node:http";
import { pipeline } from "node:stream";

/**
 * `cut` breaks the calls in progress. Calls of the `blocked` path fail with `status` and `body`, and those of the
 * `ignored` path get no response. `delayMs` delays each response.
 */
export async function startBalancer(t, server) {
  const balancer = { paths: [], accepted: 0, status: 502, cut: () => listener.closeAllConnections() };
  balancer.clusterIds = new Set();
  const listener = createServer((incoming, response) => {
    const { url, method, headers } = incoming;
    balancer.paths.push(url);
    if (url.startsWith("/v1/")) balancer.clusterIds.add(headers["lockstep-cluster-id"]);
    if (url === balancer.blocked) return response.writeHead(balancer.status).end(balancer.body);
    if (url === balancer.ignored) return;
    // A proxy on loopback refuses other host names.
    delete headers.host;
    const upstream = request(new URL(url, server.proxy), { method, headers }, (reply) => {
      const forward = () => pipeline(reply, response.writeHead(reply.statusCode, reply.headers), () => {});
      if (balancer.delayMs) setTimeout(forward, balancer.delayMs);
      else forward();
    });
    incoming.pipe(upstream).on("error", () => response.destroy());
    response.on("close", () => upstream.destroy());
  });
  listener.on("connection", () => balancer.accepted++);
  await once(listener.listen(0, "127.0.0.1"), "listening");
  t.after(() => listener.close());
  balancer.proxy = `127.0.0.1:${listener.address().port}`;
  return balancer;
}
