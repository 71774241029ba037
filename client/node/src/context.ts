// Keeps the client's work out of its callers' `AsyncLocalStorage` contexts.
//
// Timers, sockets and promises inherit the context in which they are created, and keep it alive. Sessions and
// connections outlast the request that first needs them, so each path from the API to them goes through `detach`.

import { AsyncResource } from "node:async_hooks";

/** Node.js cannot create an empty context. Unlike a client, this module is rarely loaded during a request. */
const background = new AsyncResource("lockstep");

/** Runs `task` outside the caller's context. A caller that awaits the result continues in its own. */
export function detach<T>(task: () => T): T {
  return background.runInAsyncScope(task);
}
